# Sends a log file to Malachi; see docs/data/ingestion.md. This has not been run with Vector.
sources:
  app:
    type: file
    include: [/var/log/app.log]
    max_line_bytes: 1048576 # Vector drops longer lines; the default is 102400
sinks:
  malachi:
    type: http
    inputs: [app]
    uri: http://127.0.0.1:4040/v1/topics/logs/records?key_field=host&on_error=skip
    request:
      concurrency: 1 # keeps the order of each key
    compression: gzip
    encoding:
      codec: json
    framing:
      method: newline_delimited
    acknowledgements:
      enabled: true
