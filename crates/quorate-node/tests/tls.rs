//! Members that prove who they are: who gets in, who does not, and how certificates change.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::UNIX_EPOCH;

use quorate_host::{Host, fs};
use quorate_node::monitoring::Role;
use quorate_node::tls::{Authority, AuthorityError, ServerTls, TlsFiles};
use quorate_node::{AlarmKind, Builder, Node, NodeId, StartError};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use crate::common::{Place, Words, add, copy, numbered, text_of, until, within, words, world};

const HOUR_MS: i64 = 3600 * 1000;

/// The certificates of a cluster, in files that a test can replace.
struct Certificates {
    place: Place,
    authority: Authority,
}

impl Certificates {
    fn new() -> Self {
        let this = Self { place: Place::new(), authority: Authority::create().unwrap() };
        this.write("ca", &this.authority.certificate().unwrap());
        this.write("crl", &this.authority.revoke::<String>(&[]).unwrap());
        this
    }

    fn path(&self, name: &str) -> PathBuf {
        self.place.path(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn issue(&self, authority: &Authority, id: NodeId, cluster: &str) {
        let issued = authority.issue(id, cluster, &[], 30).unwrap();
        self.write(&format!("{id}.pem"), &issued.certificate);
        self.write(&format!("{id}.key"), &issued.key);
    }

    fn files(&self, id: NodeId) -> TlsFiles {
        TlsFiles {
            cert: self.path(&format!("{id}.pem")),
            key: self.path(&format!("{id}.key")),
            ca: self.path("ca"),
            crl: Some(self.path("crl")),
        }
    }

    /// A node with a certificate of the cluster `main`.
    fn node(&self, place: &Place, id: NodeId) -> Builder {
        self.issue(&self.authority, id, "main");
        place.builder(id).tls(self.files(id))
    }

    /// A cluster of three.
    async fn cluster(&self, place: &Place) -> Vec<Node<Words>> {
        let mut nodes = vec![place.start(self.node(place, 1).bootstrap()).await];
        for id in 2..=3 {
            nodes.push(place.start(self.node(place, id).join(place.addr(1))).await);
        }
        nodes
    }
}

fn refusals(node: &Node<Words>, reason: &str) -> u64 {
    let refusals = node.peer_counters().refusals;
    refusals.iter().find(|(name, _)| *name == reason).unwrap().1
}

#[tokio::test(flavor = "multi_thread")]
async fn members_replicate_over_real_sockets() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let nodes = certificates.cluster(&place).await;
    let acknowledged = add(&nodes[1], numbered("w", 3)).await;
    assert_eq!((acknowledged.len(), words(&nodes[2]).await), (3, acknowledged));
}

#[tokio::test(crate = "world")]
async fn foreign_nodes_get_nothing() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let node = place.start(certificates.node(&place, 1).bootstrap()).await;
    node.propose("secret".to_owned()).await.unwrap();
    // Lets a node try to join until both ends have counted the reason.
    let refused = async |builder: Builder, reason: &str| {
        let before = refusals(&node, reason);
        let foreign = place.start(builder.uninitialized()).await;
        let joining = tokio::spawn({
            let (foreign, members) = (foreign.clone(), [place.addr(1)]);
            async move { foreign.join(&members).await }
        });
        until(|| refusals(&foreign, reason) > 0 && refusals(&node, reason) > before).await;
        assert!(!joining.is_finished());
        assert_eq!(foreign.status().cluster_id, None);
        foreign.abort().await;
    };

    refused(place.builder(2), "untrusted").await;

    // It trusts this cluster, but has a certificate of its own authority.
    let other = Certificates::new();
    other.issue(&other.authority, 3, "main");
    let both = [&other.authority, &certificates.authority];
    other.write("ca", &both.map(|ca| ca.certificate().unwrap()).concat());
    other.write("crl", &both.map(|ca| ca.revoke::<String>(&[]).unwrap()).concat());
    refused(place.builder(3).tls(other.files(3)), "untrusted").await;

    certificates.issue(&certificates.authority, 4, "bank");
    refused(place.builder(4).tls(certificates.files(4)), "wrong_certificate").await;

    let revoked = certificates.node(&place, 5);
    let list = certificates.authority.revoke(&[text_of(&certificates.path("5.pem"))]);
    // The revoked node itself still has the old list.
    copy(&certificates.path("crl"), &certificates.path("old"));
    certificates.write("crl", &list.unwrap());
    node.reload_tls().await.unwrap();
    let files = TlsFiles { crl: Some(certificates.path("old")), ..certificates.files(5) };
    refused(revoked.tls(files), "untrusted").await;

    assert_eq!(node.members().members.len(), 1);
    let text = node.prometheus();
    assert!(text.contains("\nquorate_refused_connections_total{reason=\"removed\"} 0\n"), "{text}");
    assert!(!text.contains("{reason=\"wrong_certificate\"} 0"), "{text}");
}

#[tokio::test(crate = "world")]
async fn a_node_does_not_start_with_files_that_its_peers_would_reject() {
    let (place, certificates) = (Place::new(), Certificates::new());
    certificates.issue(&certificates.authority, 2, "main");
    let start = async |files: TlsFiles| {
        let builder = place.builder(1).bootstrap().tls(files);
        let Err(StartError::Tls(error)) = within(builder.start(Words::default())).await else {
            panic!("it started")
        };
        error
    };
    let error = start(certificates.files(2)).await;
    assert!(error.cause.contains("n1.CLUSTER.quorate and node.quorate"), "{error}");

    certificates.issue(&certificates.authority, 1, "main");
    let good = || certificates.files(1);
    let error = start(TlsFiles { key: certificates.path("2.key"), ..good() }).await;
    assert_eq!(error.file, certificates.path("2.key"));
    let error = start(TlsFiles { ca: certificates.path("none"), ..good() }).await;
    assert_eq!(error.file, certificates.path("none"));
    let error = start(TlsFiles { crl: Some(certificates.path("ca")), ..good() }).await;
    assert!(error.cause.contains("no revocation list"), "{error}");
    let other = Certificates::new();
    let error = start(TlsFiles { ca: other.path("ca"), crl: None, ..good() }).await;
    assert!(error.cause.contains("other nodes would reject"), "{error}");
    let error = start(TlsFiles { crl: Some(other.path("crl")), ..good() }).await;
    assert!(error.cause.contains("other nodes would reject"), "a list of another CA: {error}");
}

#[tokio::test(crate = "world")]
async fn a_silent_connection_is_closed() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let node = place.start(certificates.node(&place, 1).bootstrap()).await;
    let mut silent = Host::default().connector().connect(place.addr(1)).await.unwrap().stream;
    assert_eq!(within(silent.read(&mut [0; 64])).await.unwrap(), 0);
    until(|| refusals(&node, "timed_out") == 1).await;
}

/// Both the listener and the dialer check the list. In etcd, one of two listeners ignored it (GHSA-3wh4).
#[tokio::test(crate = "world")]
async fn a_revoked_member_gets_no_more_entries() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let nodes = certificates.cluster(&place).await;
    let list = certificates.authority.revoke(&[text_of(&certificates.path("3.pem"))]);
    // A node does not accept a list that revokes its own certificate.
    certificates.write("crl", &list.unwrap());
    assert!(nodes[2].reload_tls().await.is_err());
    assert!(nodes[2].status().alarms.iter().any(|alarm| alarm.text.contains("not in use")));
    for node in &nodes[..2] {
        node.reload_tls().await.unwrap();
    }
    // Only the leader is sure to have connections to node 3.
    let has_closed =
        |node: &Node<Words>| node.status().role == Role::Leader && node.peer_counters().closed_untrusted > 0;
    until(|| nodes[..2].iter().any(has_closed)).await;
    within(nodes[0].propose("after".to_owned())).await.unwrap();
    // Node 3 tries to come back, and so do the others to reach it.
    let before = refusals(&nodes[0], "untrusted");
    until(|| refusals(&nodes[0], "untrusted") > before + 2).await;
    assert!(nodes[1].read(|words| words.0.contains("after")).await.unwrap());
    assert!(!nodes[2].read_stale(|words| words.0.contains("after")));
}

/// The wall clock of the simulated machine.
#[derive(Debug)]
struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Host::default().now().duration_since(UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

/// A client with the default settings of its TLS library: it resumes sessions if the server lets it.
#[tokio::test(crate = "world")]
#[expect(deprecated, reason = "the default cryptography is as good as any here")]
async fn a_revoked_certificate_does_not_get_in_with_an_old_session() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let node = place.start(certificates.node(&place, 1).bootstrap()).await;
    certificates.issue(&certificates.authority, 2, "main");
    let pem =
        |name: &str| CertificateDer::from_pem_slice(text_of(&certificates.path(name)).as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(pem("ca")).unwrap();
    let key = PrivateKeyDer::from_pem_slice(text_of(&certificates.path("2.key")).as_bytes()).unwrap();
    let config = ClientConfig::builder().with_root_certificates(roots);
    let mut config = config.with_client_auth_cert(vec![pem("2.pem")], key).unwrap();
    config.time_provider = Arc::new(WallClock);
    let connector = TlsConnector::from(Arc::new(config));
    // The first bytes of an HTTP/2 connection, to which the node responds.
    let greet = async || {
        let tcp = Host::default().connector().connect(place.addr(1)).await.unwrap().stream;
        let mut tls = connector.connect("node.quorate".try_into().unwrap(), tcp).await.unwrap();
        tls.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
        tls.read_u8().await?;
        std::io::Result::Ok(tls.get_ref().1.handshake_kind())
    };
    for _ in 0..2 {
        assert_eq!(within(greet()).await.unwrap(), Some(HandshakeKind::Full), "no session is resumed");
    }

    let revoked = text_of(&certificates.path("2.pem"));
    certificates.write("crl", &certificates.authority.revoke(&[revoked]).unwrap());
    node.reload_tls().await.unwrap();
    let error = within(greet()).await.unwrap_err();
    assert!(error.to_string().contains("CertificateRevoked"), "{error}");
}

/// Proposes through a node without a pause, and counts the results.
struct Writer {
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<()>,
}

impl Writer {
    fn start(node: Node<Words>) -> Self {
        let (written, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, stopped) = (written.clone(), stop.clone());
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::Relaxed) {
                let word = format!("{}-{}", node.status().id, count.load(Ordering::Relaxed));
                node.propose(word).await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { written, stop, task }
    }

    /// Waits until the writes that are in flight now are done, and some more.
    async fn advance(&self) {
        let now = self.written.load(Ordering::Relaxed);
        until(|| self.task.is_finished() || self.written.load(Ordering::Relaxed) > now + 5).await;
    }
}

#[tokio::test(crate = "world")]
async fn certificates_and_authority_change_under_load_without_a_failed_write() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let nodes = certificates.cluster(&place).await;
    world::slow_down();
    let writers: Vec<Writer> = nodes.iter().cloned().map(Writer::start).collect();
    let reload = async || {
        for node in &nodes {
            node.reload_tls().await.unwrap();
        }
        for writer in &writers {
            writer.advance().await;
        }
    };

    let new = Authority::create().unwrap();
    let both = [&certificates.authority, &new];
    certificates.write("crl", &both.map(|ca| ca.revoke::<String>(&[]).unwrap()).concat());
    certificates.write("ca", &both.map(|ca| ca.certificate().unwrap()).concat());
    reload().await;

    // A file that cannot be used changes nothing.
    certificates.write("2.pem", "damaged");
    assert_eq!(nodes[1].reload_tls().await.unwrap_err().file, certificates.path("2.pem"));
    assert!(nodes[1].status().alarms.iter().any(|alarm| alarm.text.contains("2.pem")));
    for id in 1..=3 {
        certificates.issue(&new, id, "main");
    }
    reload().await;
    assert!(!nodes[1].status().alarms.iter().any(|alarm| alarm.kind == AlarmKind::Certificate));

    certificates.write("ca", &new.certificate().unwrap());
    certificates.write("crl", &new.revoke::<String>(&[]).unwrap());
    reload().await;
    // The leader still sends entries on connections from before the change.
    until(|| nodes.iter().any(|node| node.peer_counters().closed_untrusted > 0)).await;
    for writer in &writers {
        writer.advance().await;
    }

    for writer in writers {
        writer.stop.store(true, Ordering::Relaxed);
        within(writer.task).await.expect("no write failed");
    }
    let refused: u64 = nodes.iter().map(|node| refusals(node, "untrusted")).sum();
    assert_eq!(refused, 0, "no node was refused on the way");
}

#[tokio::test(crate = "world")]
async fn certificates_show_when_they_expire() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let issue = |days| {
        let issued = certificates.authority.issue(1, "main", &["localhost".to_owned()], days).unwrap();
        certificates.write("https.pem", &issued.certificate);
        certificates.write("https.key", &issued.key);
    };
    issue(1);
    let https = ServerTls::open(&certificates.path("https.pem"), &certificates.path("https.key")).unwrap();
    let node = place.start(certificates.node(&place, 1).client_tls(https).bootstrap()).await;
    // Rounded to tens: in the second in which a certificate is issued, it has one more whole day.
    let rounded = |days: u64| (days + 5) / 10 * 10;
    let days_left =
        || node.metrics().certificates.iter().map(|status| rounded(status.days_left)).collect::<Vec<_>>();
    let alarms = || {
        let alarms = node
            .status()
            .alarms
            .into_iter()
            .filter(|alarm| alarm.kind == quorate_node::AlarmKind::Certificate);
        alarms.map(|alarm| alarm.text).collect::<Vec<_>>()
    };
    assert_eq!((days_left(), alarms()), (vec![30, 0], vec![]));

    world::machine().set_wall_clock_offset(23 * HOUR_MS);
    assert_eq!(alarms(), ["the HTTPS certificate expires in 0 days; issue a new one"]);
    world::machine().set_wall_clock_offset(25 * HOUR_MS);
    assert_eq!(alarms(), ["the HTTPS certificate has expired, so new connections fail; issue a new one"]);
    issue(100);
    node.reload_tls().await.unwrap();
    assert_eq!((days_left(), alarms()), (vec![30, 100], vec![]));
    let shown = |days| format!("\nquorate_certificate_days_left{{usage=\"clients\"}} {days}\n");
    assert!([99, 100].iter().any(|days| node.prometheus().contains(&shown(days))));
}

#[tokio::test]
#[expect(deprecated, reason = "the default cryptography is as good as any here")]
async fn clients_may_use_tls_1_2_and_files_may_be_in_der() {
    let certificates = Certificates::new();
    let issued = certificates.authority.issue(1, "main", &["localhost".to_owned()], 1).unwrap();
    let [cert, key, ca_key] = ["https.cer", "https.der", "ca.der"].map(|name| certificates.path(name));
    fs::write(&cert, CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap()).unwrap();
    for (file, pem) in [(&key, issued.key), (&ca_key, certificates.authority.key())] {
        fs::write(file, PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap().secret_der()).unwrap();
    }
    let authority = Authority::open(&ca_key).unwrap();
    let mut list = authority.revocations(&certificates.path("crl")).unwrap();
    list.add(&cert, &fs::read(&cert).unwrap()).unwrap();
    let error = list.add(&key, &fs::read(&key).unwrap()).unwrap_err().to_string();
    assert!(error.ends_with("https.der: it holds no certificate, but a private key"), "{error}");

    let server = ServerTls::open(&cert, &key).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificates.path("ca")).unwrap()).unwrap();
    let provider = ClientConfig::builder().crypto_provider().clone();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let config =
            ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[version]).unwrap();
        let client =
            TlsConnector::from(Arc::new(config.with_root_certificates(roots.clone()).with_no_client_auth()));
        let (near, far) = tokio::io::duplex(64 * 1024);
        let (connected, accepted) =
            tokio::join!(client.connect("localhost".try_into().unwrap(), near), server.accept(far));
        accepted.unwrap();
        assert_eq!(connected.unwrap().get_ref().1.protocol_version(), Some(version.version));
    }
}

#[tokio::test(crate = "world")]
async fn an_expired_revocation_list_raises_an_alarm() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let node = place.start(certificates.node(&place, 1).bootstrap()).await;
    let current = text_of(&certificates.path("crl"));
    let other = rcgen::Issuer::new(rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
    // Years from 2050 on have another encoding.
    for (year, is_expired) in [(2001, true), (2999, false), (1990, true)] {
        let list = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(1980, 1, 1),
            next_update: rcgen::date_time_ymd(year, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        certificates.write("crl", &format!("{current}{}", list.signed_by(&other).unwrap().pem().unwrap()));
        node.reload_tls().await.unwrap();
        let mut alarms = node.status().alarms;
        alarms.retain(|alarm| alarm.kind == AlarmKind::Certificate && alarm.text.contains("crl has expired"));
        assert_eq!(alarms.len(), usize::from(is_expired), "{year}");
    }
}

/// Does something while the wall clock is this many days ahead.
fn on_day<T>(day: i64, work: impl FnOnce() -> T) -> T {
    world::machine().set_wall_clock_offset(day * 24 * HOUR_MS);
    let result = work();
    world::machine().set_wall_clock_offset(0);
    result
}

fn certificate_alarms(node: &Node<Words>) -> Vec<String> {
    let alarms = node.status().alarms.into_iter().filter(|alarm| alarm.kind == AlarmKind::Certificate);
    alarms.map(|alarm| alarm.text).collect()
}

fn days_left(node: &Node<Words>) -> Vec<u64> {
    node.metrics().certificates.iter().map(|status| status.days_left).collect()
}

/// A node that presents the same certificate to members and to clients.
async fn with_https(place: &Place, certificates: &Certificates) -> Node<Words> {
    let (builder, files) = (certificates.node(place, 1), certificates.files(1));
    place.start(builder.client_tls(ServerTls::open(&files.cert, &files.key).unwrap()).bootstrap()).await
}

#[tokio::test(crate = "world")]
async fn a_reload_keeps_a_valid_certificate_if_the_new_one_is_not_valid_now() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let node = with_https(&place, &certificates).await;
    for (day, cause) in [(-40, "has expired, on "), (10, "is not valid before ")] {
        on_day(day, || certificates.issue(&certificates.authority, 1, "main"));
        node.reload_tls().await.unwrap_err();
        let alarms = certificate_alarms(&node);
        assert!(alarms.iter().all(|text| text.contains("not in use") && text.contains(cause)), "{alarms:?}");
        assert!(days_left(&node).iter().all(|days| (29..=30).contains(days)), "{:?}", days_left(&node));
    }

    world::machine().set_wall_clock_offset(15 * 24 * HOUR_MS);
    node.reload_tls().await.unwrap();
    assert!(days_left(&node).iter().all(|days| (24..=25).contains(days)), "{:?}", days_left(&node));
}

#[tokio::test(crate = "world")]
async fn https_starts_with_any_dates_and_keeps_a_certificate_whose_authority_is_valid() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let (authority, files) = (&certificates.authority, certificates.files(1));
    on_day(10, || certificates.issue(authority, 1, "main"));
    let https = ServerTls::open(&files.cert, &files.key).unwrap();
    let node = place.start(place.builder(1).client_tls(https.clone()).bootstrap()).await;
    assert!(certificate_alarms(&node).concat().contains("not valid yet"));

    certificates.issue(authority, 1, "main");
    https.reload().await.unwrap();
    let own = text_of(&files.cert);
    for (day, cause) in [(-4000, "has expired"), (10, "not valid before")] {
        fs::write(&files.cert, own.clone() + &on_day(day, || authority.certificate().unwrap())).unwrap();
        assert!(https.reload().await.unwrap_err().cause.contains(cause));
    }
}

#[tokio::test(crate = "world")]
async fn the_expiry_includes_the_authority_that_issued_the_certificate() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let issued_on = |day, authority: &Authority| on_day(day, || authority.certificate().unwrap());
    let unrelated = issued_on(-4000, &Authority::create().unwrap());
    let ending = issued_on(-3640, &certificates.authority);
    certificates.write("ca", &format!("{unrelated}{ending}"));
    let node = with_https(&place, &certificates).await;
    assert!(matches!(days_left(&node)[..], [9..=10, 9..=10]), "{:?}", days_left(&node));
    let alarms = certificate_alarms(&node);
    assert!(alarms.concat().contains("the authority (CA) of the HTTPS certificate expires in"), "{alarms:?}");

    certificates.write("ca", &issued_on(-4000, &certificates.authority));
    node.reload_tls().await.unwrap();
    assert!(certificate_alarms(&node).concat().contains("the node's certificate has expired, so curl"));
    within(node.propose("members ignore the dates of an authority".to_owned())).await.unwrap();

    certificates.write("ca", &format!("{unrelated}{ending}{}", issued_on(0, &certificates.authority)));
    node.reload_tls().await.unwrap();
    assert_eq!(certificate_alarms(&node), [""; 0], "the renewed certificate of the authority counts");
}

#[tokio::test(crate = "world")]
async fn an_unsupported_algorithm_and_a_reversed_chain_are_named() {
    let (place, certificates) = (Place::new(), Certificates::new());
    let (builder, files) = (certificates.node(&place, 1).bootstrap(), certificates.files(1));
    let (own, key) = (text_of(&files.cert), text_of(&files.key));

    // SEC 1, on the curve P-521.
    let large = [&b"\x30\x50\x02\x01\x01\x04\x42"[..], &[1; 66], b"\xa0\x07\x06\x05\x2b\x81\x04\x00\x23"];
    fs::write(&files.key, large.concat()).unwrap();
    let error = ServerTls::open(&files.cert, &files.key).unwrap_err();
    assert!(error.cause.contains("secp521r1") && error.cause.contains("P-256"), "{error}");
    fs::write(&files.key, key).unwrap();

    fs::write(&files.cert, text_of(&files.ca) + &own).unwrap();
    let error = ServerTls::open(&files.cert, &files.key).unwrap_err();
    assert!(error.file == files.cert && error.cause.contains("the node first"), "{error}");

    // The last byte of the identifier of ECDSA selects the hash.
    let mut der = CertificateDer::from_pem_slice(own.as_bytes()).unwrap().to_vec();
    while let Some(at) = der.windows(8).position(|bytes| bytes == b"\x2a\x86\x48\xce\x3d\x04\x03\x02") {
        der[at + 7] = 4;
    }
    fs::write(&files.cert, der).unwrap();
    let error = crate::common::refused(builder).await.to_string();
    assert!(error.contains("ecdsa-with-SHA512 is not supported"), "{error}");
}

#[test]
fn a_host_must_be_one_that_a_client_can_match() {
    let authority = Authority::create().unwrap();
    let issue = |host: &str| authority.issue(1, "main", &[host.to_owned()], 1).map(drop);
    for host in ["node1", "Node_1.example.com", "*.example.com", "10.0.0.1", "::1"] {
        assert_eq!(issue(host), Ok(()), "{host}");
    }
    for host in
        ["10.0.0.1:7400", "[::1]", "https://a.example.com", "a.example.com.", "*.com", "*", "10.0.0.256", "й"]
    {
        assert_eq!(issue(host), Err(AuthorityError::Host(host.to_owned())));
    }
}

#[tokio::test(crate = "world")]
async fn a_revocation_list_keeps_its_entries_and_the_lists_of_other_authorities() {
    let (place, certificates, other) = (Place::new(), Certificates::new(), Certificates::new());
    let (authority, file) = (&certificates.authority, certificates.path("crl"));
    let foreign = text_of(&other.path("crl"));
    certificates.write("crl", &(text_of(&file) + &foreign));
    let builders = [1, 2, 3].map(|id| certificates.node(&place, id).bootstrap());
    let other_node = authority.issue(4, "main", &[], 1).unwrap().certificate;
    certificates.write("4-and-2.pem", &(other_node + &text_of(&certificates.path("2.pem"))));
    for name in ["1.pem", "4-and-2.pem", "1.pem"] {
        let mut list = authority.revocations(&file).unwrap();
        list.add(name.as_ref(), &fs::read(certificates.path(name)).unwrap()).unwrap();
        certificates.write("crl", &list.sign().unwrap());
    }
    assert!(text_of(&file).ends_with(&foreign));
    let [first, second, third] = builders;
    for revoked in [first, second] {
        let error = crate::common::refused(revoked).await.to_string();
        assert!(error.contains("Revoked"), "{error}");
    }
    place.start(third).await;

    let error = other.authority.revoke(&[text_of(&certificates.path("3.pem"))]).unwrap_err();
    assert!(error.to_string().contains("another authority has issued it"), "{error}");
    certificates.write("crl", "damaged");
    assert!(authority.revocations(&file).is_err());
}
