"""Send alarms to people and to a webhook, from a beat or from the web UI's process. None of it needs Celery.

    sender ── every 5 s ──▶ webhook ──────────────────────────┐                      ┌─▶ call_url
    (elected)           └─▶ notify: incidents, message_text ──┴─▶ store ──▶ outbox ──┴─▶ services

What is to be sent is first written to the store, and deleted once it was accepted. If the sender dies in
between, the next one sends it, perhaps a second time.
"""
