apiVersion: v2
name: jobguard
description: The store and the web UI of jobguard, which makes scheduled Celery jobs start once
version: 1.5.0
appVersion: 1.5.0
kubeVersion: ">=1.23.0-0"
