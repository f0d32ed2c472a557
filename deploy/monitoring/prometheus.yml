global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The alert rules expect this job name.
  - job_name: swarm
    http_sd_configs:
      - url: http://manager:9323/discovery/managers
        refresh_interval: 15s

  # Tasks on the network "monitoring" whose service has the label swarm.metrics.port.
  - job_name: tasks
    http_sd_configs:
      - url: http://manager:9323/discovery/tasks?network=monitoring
        refresh_interval: 15s
