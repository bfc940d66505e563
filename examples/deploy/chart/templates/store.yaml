{{- $nodes := until (int .Values.nodes) -}}
apiVersion: v1
kind: Service
metadata:
  name: jobguard
  labels:
    app: jobguard-store
    {{- include "jobguard.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true    # the nodes must find each other before they are ready
  selector: {app: jobguard-store}
  ports:
    - {name: clients, port: 2379}
    - {name: peers, port: 2380}
    - {name: metrics, port: 2381}
---
# This allows the eviction of a single node too, which would otherwise keep its host from being drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: jobguard-store
  labels:
    {{- include "jobguard.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: jobguard-store}
---
# An upgrade replaces one pod at a time, even while another is down. So check `jobguard cluster status` first.
# Kubernetes refuses to change serviceName, podManagementPolicy, selector and volumeClaimTemplates.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: jobguard
  labels:
    {{- include "jobguard.labels" . | nindent 4 }}
spec:
  serviceName: jobguard
  replicas: {{ len $nodes }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: jobguard-store}
  template:
    metadata:
      labels: {app: jobguard-store}
    spec:
      {{- include "jobguard.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 20
      nodeSelector: {{ toJson .Values.store.nodeSelector }}
      tolerations: {{ toJson .Values.store.tolerations }}
      {{- with .Values.store.spreadOver }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ quote . }}
              labelSelector:
                matchLabels: {app: jobguard-store}
      {{- end }}
      containers:
        - name: store
          {{- include "jobguard.container" . | nindent 10 }}
          {{- if .Values.maintenance }}
          command: [sleep, infinity]
          {{- else }}
          command: [jobguard, store, --config-dir, /etc/jobguard/$(POD), --data-dir, /data/node]
          startupProbe:     # a node first loads its data, and may migrate it
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          livenessProbe:    # not at the client port, which is closed until a new node has met the others
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: clients, scheme: HTTPS}
            periodSeconds: 2
          {{- end }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: JOBGUARD_STORE_LISTEN_METRICS_URLS
              value: "http://{{ .Values.listen }}:2381"
            {{- if .Values.backupVolume }}
            - name: JOBGUARD_STORE_BACKUP_DIR
              value: /backups/$(POD)
            {{- end }}
            {{- range .Values.store.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: clients, containerPort: 2379}
            - {name: peers, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          resources: {{ toJson .Values.store.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if .Values.backupVolume }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            # The pods share a template, so each mounts all folders. With subPath, renewals would not arrive.
            {{- range $nodes }}
            - {name: jobguard-{{ . }}, mountPath: /etc/jobguard/jobguard-{{ . }}, readOnly: true}
            {{- end }}
      volumes:
        {{- with .Values.backupVolume }}
        - {{ merge (dict "name" "backups") . | toJson }}
        {{- end }}
        {{- range $nodes }}
        - {name: jobguard-{{ . }}, secret: {secretName: jobguard-{{ . }}, defaultMode: 0440}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.store.storageClassName }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.store.storage }}}
