# Three nodes of the store, each with a disk of its own. An upgrade replaces one pod at a time, and waits until
# it is ready, so the store never loses its majority. docs/production.md says how to create the Secrets, and how to
# replace a disk.
apiVersion: v1
kind: Service
metadata:
  name: jobguard
spec:
  clusterIP: None
  publishNotReadyAddresses: true    # the nodes must find each other before they are ready
  selector: {app: jobguard-store}
  ports:
    - {name: clients, port: 2379}
    - {name: peers, port: 2380}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: jobguard-store
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: jobguard-store}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: jobguard
spec:
  serviceName: jobguard
  replicas: 3                       # more or fewer: add or remove the host first, see docs/production.md
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: jobguard-store}
  template:
    metadata:
      labels: {app: jobguard-store}
    spec:
      terminationGracePeriodSeconds: 20
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: jobguard-store}
      containers:
        - name: store
          image: registry.example.org/jobguard    # built from examples/deploy/Containerfile
          command: [jobguard, store, --config-dir, /etc/jobguard/$(POD), --data-dir, /data/node]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: JOBGUARD_STORE_LISTEN_METRICS_URLS
              value: http://0.0.0.0:2381
          ports:
            - {name: clients, containerPort: 2379}
            - {name: peers, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          livenessProbe:    # not at the client port, which is closed until a new node has met the others
            httpGet: {path: /livez, port: metrics}
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: clients, scheme: HTTPS}
            periodSeconds: 2
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 4Gi}    # a node keeps its data in memory, so leave room for twice its quota of 2 GiB
          volumeMounts:
            - {name: data, mountPath: /data}
            # The pods share a template, so each mounts all folders. With subPath, renewals would not arrive.
            - {name: jobguard-0, mountPath: /etc/jobguard/jobguard-0, readOnly: true}
            - {name: jobguard-1, mountPath: /etc/jobguard/jobguard-1, readOnly: true}
            - {name: jobguard-2, mountPath: /etc/jobguard/jobguard-2, readOnly: true}
      volumes:    # the files belong to root, and the node reads them through fsGroup
        - {name: jobguard-0, secret: {secretName: jobguard-0, defaultMode: 0440}}
        - {name: jobguard-1, secret: {secretName: jobguard-1, defaultMode: 0440}}
        - {name: jobguard-2, secret: {secretName: jobguard-2, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 16Gi}    # also for 14 backups
