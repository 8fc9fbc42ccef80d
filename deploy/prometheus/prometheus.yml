# Prometheus for the three servers of `mcomp config init`, with `http` and `snapshot_http` turned on in mcomp.cfg.
global:
  scrape_interval: 15s
  # The alerts tell a frozen server from a dead one by a scrape of at least 4 s.
  scrape_timeout: 5s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: mcomp
    static_configs:
      - targets: ["127.0.0.1:9401", "127.0.0.1:9402", "127.0.0.1:9403"]
        labels: {cluster: demo}
  - job_name: mcomp-snapshotter
    static_configs:
      - targets: ["127.0.0.1:9501", "127.0.0.1:9502", "127.0.0.1:9503"]
        labels: {cluster: demo}
