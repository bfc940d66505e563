# Two beats, of which one leads, and two workers. `proj` is your project, in an image of your own. The chart runs the store.
# docs/production.md says how to create the Secret. Its files belong to root, and programs read them through fsGroup.
# The pods pass Pod Security "restricted". Set runAsUser to the user of your image.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: beat
spec:
  replicas: 2
  selector:
    matchLabels: {app: beat}
  template:
    metadata:
      labels: {app: beat}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: jobguard, secret: {secretName: jobguard-app, defaultMode: 0440}}]
      containers:
        - name: beat
          image: registry.example.org/proj
          command: [celery, -A, proj, beat, --schedule, /tmp/beat, --loglevel, INFO]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          envFrom: [{configMapRef: {name: jobguard}}]
          volumeMounts: [{name: jobguard, mountPath: /etc/jobguard/app, readOnly: true}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 2
  selector:
    matchLabels: {app: worker}
  template:
    metadata:
      labels: {app: worker}
    spec:
      terminationGracePeriodSeconds: 600    # as long as your tasks may need to end
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      volumes: [{name: jobguard, secret: {secretName: jobguard-app, defaultMode: 0440}}]
      containers:
        - name: worker
          image: registry.example.org/proj
          command: [celery, -A, proj, worker, --loglevel, INFO]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          envFrom: [{configMapRef: {name: jobguard}}]
          volumeMounts: [{name: jobguard, mountPath: /etc/jobguard/app, readOnly: true}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: jobguard
data:
  JOBGUARD_ENABLED: "1"
  JOBGUARD_CONFIG_DIR: /etc/jobguard/app
  REDIS_URL: redis://redis.example.org:6379/0    # your broker, however your project names it
