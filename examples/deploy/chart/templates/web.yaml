{{- if .Values.web.enabled -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: jobguard-web
  labels:
    {{- include "jobguard.labels" . | nindent 4 }}
spec:
  replicas: 1
  selector:
    matchLabels: {app: jobguard-web}
  template:
    metadata:
      labels: {app: jobguard-web}
    spec:
      {{- include "jobguard.pod" . | nindent 6 }}
      nodeSelector: {{ toJson .Values.web.nodeSelector }}
      tolerations: {{ toJson .Values.web.tolerations }}
      containers:
        - name: web
          {{- include "jobguard.container" . | nindent 10 }}
          command: [jobguard, web, --bind, "{{ .Values.listen }}:8000"]
          env:
            - {name: JOBGUARD_CONFIG_DIR, value: /etc/jobguard/app}
            {{- range .Values.web.env }}
            - {{ toJson . }}
            {{- end }}
          envFrom: {{ toJson .Values.web.envFrom }}
          ports: [{name: http, containerPort: 8000}]
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:    # not /readyz, because people need the web UI most while the store is down
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
          resources: {{ toJson .Values.web.resources }}
          volumeMounts: [{name: jobguard, mountPath: /etc/jobguard/app, readOnly: true}]
      volumes: [{name: jobguard, secret: {secretName: jobguard-app, defaultMode: 0440}}]
---
apiVersion: v1
kind: Service
metadata:
  name: jobguard-web
  labels:
    app: jobguard-web
    {{- include "jobguard.labels" . | nindent 4 }}
spec:
  selector: {app: jobguard-web}
  ports: [{name: http, port: 8000}]
{{- end }}
