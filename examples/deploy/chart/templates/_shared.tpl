{{- define "jobguard.labels" -}}
app.kubernetes.io/name: jobguard
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* What all pods have in common. The Secrets' files belong to root, and programs read them through fsGroup. */}}
{{- define "jobguard.pod" -}}
automountServiceAccountToken: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "jobguard.container" -}}
image: {{ required "Set image to your build of examples/deploy/Containerfile, such as --set image=registry.example.org/jobguard:1.5.0" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}
