# Three servers with three copies of each block, for Kubernetes 1.28 or newer.
# docs/operate/containers.md shows how to create the secret and apply this file.
#
# A new pod starts with empty memory, and copies its blocks from the others. /readyz fails on all
# pods until that is done, so rolling updates and evictions wait.
#
# scripts/packaging/test-kubernetes runs this file on one node. docs/operate/containers.md says
# what that leaves untested.
apiVersion: v1
kind: ConfigMap
metadata:
  name: mcomp
data:
  mcomp.cfg: |
    [cluster]
    name = "mcomp"
    k = "256MiB"
    n = 3
    replicas = 3

    [[server]]
    address = "mcomp-0.mcomp:7401"
    snapshot = "mcomp-0.mcomp:7501"
    http = "mcomp-0.mcomp:9401"
    snapshot_http = "mcomp-0.mcomp:9501"

    [[server]]
    address = "mcomp-1.mcomp:7401"
    snapshot = "mcomp-1.mcomp:7501"
    http = "mcomp-1.mcomp:9401"
    snapshot_http = "mcomp-1.mcomp:9501"

    [[server]]
    address = "mcomp-2.mcomp:7401"
    snapshot = "mcomp-2.mcomp:7501"
    http = "mcomp-2.mcomp:9401"
    snapshot_http = "mcomp-2.mcomp:9501"

    [snapshot]
    dir = "/var/lib/mcomp/snapshots"
    every = "60s"
    restore_on_loss = true

    [metadata]
    dir = "/var/lib/mcomp/metadata"

    [security]
    secret_file = "/run/mcomp/mcomp.secret"
---
apiVersion: v1
kind: Service
metadata:
  name: mcomp
spec:
  clusterIP: None
  # Servers must find each other before they are ready, and clients use them while one is missing.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: mcomp}
  ports:
    - {name: memory, port: 7401}
    - {name: snapshot, port: 7501}
    - {name: http, port: 9401}
    - {name: snapshot-http, port: 9501}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mcomp
spec:
  maxUnavailable: 1
  # A pod that is not ready may hold one of the last copies, so never use AlwaysAllow.
  unhealthyPodEvictionPolicy: IfHealthyBudget
  selector:
    matchLabels: {app.kubernetes.io/name: mcomp}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: mcomp
spec:
  serviceName: mcomp
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: mcomp}
  template:
    metadata:
      labels: {app.kubernetes.io/name: mcomp}
    spec:
      automountServiceAccountToken: false
      # Variables such as MCOMP_SERVICE_HOST would look like misspelled settings.
      enableServiceLinks: false
      # Locks in the shared memory name process ids.
      shareProcessNamespace: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 7401
        runAsGroup: 7401
        fsGroup: 7401
        # Otherwise each mount makes the metadata writable for the group, and the server rejects such files.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: mcomp}
      containers:
        - name: server
          image: mcomp:0.1.0
          args: [server, --id, $(ID), --log-format, json]
          env:
            - name: ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          ports:
            - {name: memory, containerPort: 7401}
            - {name: http, containerPort: 9401}
          # A new pod waits for up to 2 minutes for its own name in the DNS, and listens on no port meanwhile. The other
          # probes begin once this one has succeeded.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 1
            failureThreshold: 180
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 1
            failureThreshold: 1
          # /dev/shm counts as memory of this container: see "Sizing" in docs/reference/clusters.md.
          resources:
            requests: {cpu: "1", memory: 2560Mi}
            limits: {memory: 2560Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/mcomp}
            - {name: secret, mountPath: /run/mcomp}
            - {name: memory, mountPath: /dev/shm}
            - {name: state, mountPath: /var/lib/mcomp}
        - name: snapshotter
          image: mcomp:0.1.0
          args: [snapshotter, --id, $(ID), --log-format, json]
          env:
            - name: ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
          ports:
            - {name: snapshot, containerPort: 7501}
            - {name: snapshot-http, containerPort: 9501}
          startupProbe:
            httpGet: {path: /healthz, port: snapshot-http}
            periodSeconds: 1
            failureThreshold: 180
          livenessProbe:
            httpGet: {path: /healthz, port: snapshot-http}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/mcomp}
            - {name: secret, mountPath: /run/mcomp}
            - {name: memory, mountPath: /dev/shm}
            - {name: state, mountPath: /var/lib/mcomp}
      volumes:
        - name: config
          configMap: {name: mcomp}
        - name: secret
          secret: {secretName: mcomp, defaultMode: 0440}
        - name: memory
          emptyDir: {medium: Memory, sizeLimit: 2Gi}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 16Gi}
