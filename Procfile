broker: .venv/bin/redis-server --port 6390 --bind 127.0.0.1 --save "" --dir .demo
store1: .venv/bin/jobguard store --name s1 --data-dir .demo/s1.jobguard --listen-client-urls http://127.0.0.1:2379 --listen-peer-urls http://127.0.0.1:2380 --initial-cluster s1=http://127.0.0.1:2380,s2=http://127.0.0.1:2382,s3=http://127.0.0.1:2384
store2: .venv/bin/jobguard store --name s2 --data-dir .demo/s2.jobguard --listen-client-urls http://127.0.0.1:2381 --listen-peer-urls http://127.0.0.1:2382 --initial-cluster s1=http://127.0.0.1:2380,s2=http://127.0.0.1:2382,s3=http://127.0.0.1:2384
store3: .venv/bin/jobguard store --name s3 --data-dir .demo/s3.jobguard --listen-client-urls http://127.0.0.1:2383 --listen-peer-urls http://127.0.0.1:2384 --initial-cluster s1=http://127.0.0.1:2380,s2=http://127.0.0.1:2382,s3=http://127.0.0.1:2384
beat1: .venv/bin/celery -A jobguard.demo.app beat --schedule .demo/beat1 --loglevel INFO
beat2: .venv/bin/celery -A jobguard.demo.app beat --schedule .demo/beat2 --loglevel INFO
worker1: .venv/bin/celery -A jobguard.demo.app worker --hostname worker1@%h --concurrency 2 --loglevel INFO
worker2: .venv/bin/celery -A jobguard.demo.app worker --hostname worker2@%h --concurrency 2 --loglevel INFO
web: JOBGUARD_ENDPOINTS=http://127.0.0.1:2379,http://127.0.0.1:2381,http://127.0.0.1:2383 .venv/bin/gunicorn --bind 127.0.0.1:8008 --threads 8 "jobguard_webui:create_app()"
