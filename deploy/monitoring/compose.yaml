# Prometheus with alert rules. docs/guides/operate/monitoring.md lists the settings that the managers need first.
name: monitoring

services:
  prometheus:
    image: prom/prometheus:v3.5.0
    # Prometheus has no login, so the port is published only on loopback.
    ports: ["127.0.0.1:9090:9090"]
    # Service discovery uses the manager that runs this task.
    extra_hosts: ["manager:host-gateway"]
    networks: [monitoring]
    volumes: ["data:/prometheus"]
    configs:
      - { source: prometheus, target: /etc/prometheus/prometheus.yml }
      - { source: alerts, target: /etc/prometheus/alerts.yml }
    deploy:
      labels:
        swarm.metrics.port: "9090"
      placement:
        constraints: ["node.role==manager"]

networks:
  monitoring:
    name: monitoring

volumes:
  data:

configs:
  prometheus:
    file: prometheus.yml
  alerts:
    file: alerts.yml
