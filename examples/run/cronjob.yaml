# The same CronJob in each of your clusters. Kubernetes itself may start a Job twice; the backup still runs once.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
spec:
  schedule: "0 4 * * *"           # not 02:00, which Kubernetes skips on the night when the clocks go forward
  timeZone: Europe/Berlin
  concurrencyPolicy: Allow        # jobguard decides what happens if the previous run has not ended
  jobTemplate:
    spec:
      backoffLimit: 2             # if a node dies or is drained, a new pod takes the run over
      template:
        spec:
          restartPolicy: Never
          terminationGracePeriodSeconds: 30
          # For Pod Security "restricted". Set runAsUser to the user of your image.
          securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: backup
              image: registry.example.org/backup   # your image, with jobguard installed
              command: [jobguard, run, --once, backup, --cron, "0 4 * * *", --zone, Europe/Berlin, --]
              args: [/usr/local/bin/backup, --all]
              securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
              env:
                - name: JOBGUARD_ENDPOINTS
                  value: http://jobguard-0.example.org:2379,http://jobguard-1.example.org:2379
