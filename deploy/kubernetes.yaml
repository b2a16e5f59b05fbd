# Three nodes on Kubernetes 1.31 or later, with certificates and access tokens:
#
#     quorate tls init
#     quorate tls issue 1 2 3 --host quorate-clients,quorate-clients.default.svc,quorate-1.quorate,quorate-2.quorate,quorate-3.quorate,127.0.0.1
#     (umask 077; openssl rand -hex 32 > tls/admin.token)
#     kubectl create secret generic quorate-tls $(printf -- '--from-file=%s ' tls/ca.pem tls/node-* tls/admin.token)
#     kubectl apply -f deploy/kubernetes.yaml
#     kubectl exec quorate-1 -- quorate init    # once in the lifetime of the cluster
#     kubectl exec quorate-1 -- quorate token create --role write --token-file /tls/admin.token
#
# With that token and tls/ca.pem, applications reach the nodes that are ready at https://quorate-clients:7400. Keep tls/ca.key outside the
# cluster. To renew certificates, replace the secret: the nodes read it again.
#
# To update the nodes, apply the changed file, and evict each pod. Kubernetes refuses an eviction while another pod is not ready, so this
# loop waits. Replace `default` by your namespace. If a pod is down and needs the update to start, `kubectl delete` that pod first.
#
#     for pod in quorate-1 quorate-2 quorate-3; do
#       until echo '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'$pod'"}}' |
#         kubectl create --raw /api/v1/namespaces/default/pods/$pod/eviction -f -; do sleep 5; done
#     done
#
# Each node takes a daily backup, on a volume of its own. These backups are lost with the Kubernetes cluster. To send them to object storage,
# create the two files of docs/how-to/backups.md, and a secret of them. Then replace --backup-to and --backup-keep by the argument below.
#
#     kubectl create secret generic quorate-backups --from-file=backup.pub --from-file=rclone.conf
#
#     - --backup-command=file=store:quorate-backups/$QUORATE_BACKUP_NAME.age;
#       age -R /etc/quorate/backup.pub | rclone rcat $file.part && rclone moveto $file.part $file &&
#       rclone delete --min-age 30d store:quorate-backups
#
# For the alerts in monitoring/, let Prometheus scrape the port `clients` of each pod, in a job as in monitoring/prometheus.yml.
apiVersion: v1
kind: Service
metadata:
  name: quorate
  labels: {app: quorate}
spec:
  # Each pod gets a name of its own, such as quorate-1.quorate.
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: quorate}
  ports:
    - {name: clients, port: 7400}
    - {name: members, port: 7500}
---
apiVersion: v1
kind: Service
metadata:
  name: quorate-clients
  labels: {app: quorate}
spec:
  selector: {app: quorate}
  ports:
    - {name: clients, port: 7400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: quorate}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
spec:
  serviceName: quorate
  # To add a node, issue its certificate first. Before you remove one: quorate member remove ID
  replicas: 3
  # The ids of nodes begin at 1.
  ordinals: {start: 1}
  # A node is ready when it can reach a leader. So after an outage, all nodes must start at the same time.
  podManagementPolicy: Parallel
  # A rolling update ignores the disruption budget. With `Parallel`, it deletes a pod while another one is down, and the quorum is lost.
  # The null removes the defaults of a StatefulSet that had rolling updates.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app: quorate}
  template:
    metadata:
      labels: {app: quorate}
    spec:
      # A node transfers leadership, and serves until its clients have left.
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: quorate}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        # Otherwise each start changes the owner of every file on the volume.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: quorate
          image: quorate
          args:
            - serve
            # Not --id: a pod that has lost its volume must be able to join again.
            - --machine=$(ID)
            - --data=/data/node
            # In memory, the state could take only 25 % of the limit below, and would leave the volume nearly empty.
            - --state=disk
            - --join=quorate-1.quorate:7500,quorate-2.quorate:7500,quorate-3.quorate:7500
            # [::] accepts IPv4 too, also on machines without IPv6.
            - --listen=[::]:7400
            - --advertise=quorate-$(ID).quorate:7400
            - --peer-listen=[::]:7500
            - --peer-advertise=quorate-$(ID).quorate:7500
            - --peer-cert=/tls/node-$(ID).pem
            - --peer-key=/tls/node-$(ID).key
            - --peer-ca=/tls/ca.pem
            - --cert=/tls/node-$(ID).pem
            - --key=/tls/node-$(ID).key
            - --admin-token=/tls/admin.token
            # In UTC.
            - --backup-at=03:00
            - --backup-to=/backups
            - --backup-keep=7
          env:
            - {name: QUORATE_CA, value: /tls/ca.pem}
            - name: ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
          ports:
            - {name: clients, containerPort: 7400}
            - {name: members, containerPort: 7500}
          livenessProbe:
            httpGet: {path: /healthz, port: clients, scheme: HTTPS}
          readinessProbe:
            httpGet: {path: /readyz, port: clients, scheme: HTTPS}
            # A node that is being removed closes its port after seven seconds. It must have left the Service by then.
            periodSeconds: 1
            failureThreshold: 4
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            # The node sizes its buffers by the limit. Without one, they would follow the memory of the whole machine.
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: backups, mountPath: /backups}
            - {name: backup-settings, mountPath: /etc/quorate, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
            # `quorate dump` and `quorate load` keep a copy there while they run.
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: tls
          secret: {secretName: quorate-tls, defaultMode: 0440}
        - name: backup-settings
          secret: {secretName: quorate-backups, defaultMode: 0440, optional: true}
        - name: temporary
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
    - metadata:
        name: backups
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # Seven backups and a new one, of a state that takes a fifth of the volume for the data.
          requests: {storage: 20Gi}
