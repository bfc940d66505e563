# The chart needs the Secrets from `jobguard cluster init`: jobguard-app, and jobguard-0 and so on for the nodes.
# Its names are fixed, because the certificates contain them. So install it once in a Kubernetes namespace.
# As a subchart, it takes these values below `jobguard`, and accepts `condition: jobguard.enabled`.

# Required: your build of examples/deploy/Containerfile, with its tag.
image: ""
imagePullSecrets: []

# Where probes, metrics and the web UI listen. Use "[::]" if pods have IPv6 addresses only.
listen: 0.0.0.0

# As many as the cluster has members. The chart never adds or removes a member. To grow, repeat for each new node:
# run `jobguard cluster add-host jobguard-N=jobguard-N.jobguard`, create its Secret, update jobguard-app, and add 1 here.
nodes: 3

# Keeps the nodes' pods and volumes, but starts no node. After each change of this value, run
# `kubectl delete pod -l app=jobguard-store`, because Kubernetes does not replace pods while one is not ready.
# In between, recover or restore each node as docs/operations.md says:
#   kubectl exec jobguard-0 -- mv /data/node /data/old
#   kubectl exec jobguard-0 -- jobguard store restore FILE --config-dir /etc/jobguard/jobguard-0 --data-dir /data/node
# A backup's name ends with its cluster's id. After a lost volume, the newest may be from a new, empty cluster.
maintenance: false

store:
  # Kubernetes cannot change these two after the installation. The size leaves room for the backups.
  storage: 16Gi
  storageClassName: ""    # the cluster's default. It must provide block volumes or local disks, not NFS
  # No two nodes run where this label has the same value. Use topology.kubernetes.io/zone for zones, or "" for no rule.
  spreadOver: kubernetes.io/hostname
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 4Gi}    # a node keeps its data in memory, so leave room for twice its quota of 2 GiB
  env: []    # flags of `jobguard store`, such as {name: JOBGUARD_STORE_BACKUP_INTERVAL, value: 1h}
  nodeSelector: {}
  tolerations: []

# Each node backs itself up, by default to its own volume. With one node, name another volume here, such as
# {persistentVolumeClaim: {claimName: backups}}. It is mounted at /backups. Several nodes need ReadWriteMany.
backupVolume: {}

web:
  enabled: true
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  env: []    # settings, such as {name: JOBGUARD_WEB_PROXIES, value: "1"}
  envFrom:   # by default those of your beats and workers, see examples/deploy/kubernetes/app.yaml
    - configMapRef: {name: jobguard, optional: true}
  nodeSelector: {}
  tolerations: []

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  # For the jobs' metrics as well: a Secret whose key `token` is from `jobguard people add prometheus --role viewer`.
  tokenSecret: ""
