{{- if .Values.serviceMonitor.enabled -}}
{{- $labels := merge (include "jobguard.labels" . | fromYaml) .Values.serviceMonitor.labels -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: jobguard-store
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {app: jobguard-store}
  endpoints: [{port: metrics}]
{{- if and .Values.web.enabled .Values.serviceMonitor.tokenSecret }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: jobguard-web
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {app: jobguard-web}
  endpoints:
    - port: http
      authorization:
        credentials: {name: {{ quote .Values.serviceMonitor.tokenSecret }}, key: token}
{{- end }}
{{- end }}
