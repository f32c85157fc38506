global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [/etc/prometheus/alerts.yaml]
scrape_configs:
  - job_name: malachi
    authorization: {credentials_file: /etc/prometheus/malachi.key}
    static_configs: [{targets: ["broker1:4041", "broker2:4041", "broker3:4041"]}]
