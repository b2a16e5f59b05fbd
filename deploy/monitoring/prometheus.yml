# Scrapes the three servers of the README. Try it: prometheus --config.file=prometheus.yml
scrape_configs:
  # The name of the cluster. The dashboard and the alerts use it.
  - job_name: quorate
    scrape_interval: 5s
    static_configs:
      - targets: ["127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402"]
    # Once the cluster has access tokens, each scrape fails without one: quorate token create --role read --to read.token
    # authorization: {credentials_file: read.token}
    # With HTTPS:
    # scheme: https
    # tls_config: {ca_file: tls/ca.pem}

rule_files: [alerts.yml]
