# prometheus --config.file=prometheus.yml
# List one target per node started with --metrics-listen, or with metrics_listen in its config.toml.
global:
  scrape_interval: 5s

scrape_configs:
  - job_name: gossamer
    static_configs:
      - targets: ["127.0.0.1:9464"]
