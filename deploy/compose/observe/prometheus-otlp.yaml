# Scrapes nothing: the collector writes the metrics.
global: {evaluation_interval: 15s}
rule_files: [/etc/prometheus/alerts.yaml]
