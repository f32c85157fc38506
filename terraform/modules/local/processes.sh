#!/bin/sh
# Starts and stops the processes of main.tf, which gives the settings in the environment.
set -eu

# alive NAME: succeeds if the process is running and its PID has not been reused.
alive() {
  [ -s "$FOLDER/$1.pid" ] && ps -o args= -p "$(cat "$FOLDER/$1.pid")" 2>/dev/null | grep -qF "$FOLDER"
}

# background NAME COMMAND...: starts a process that outlives Terraform and inherits no files.
background() {
  name=$1
  shift
  # shellcheck disable=SC2046 # no setsid, no word
  nohup $(command -v setsid || true) "$@" >"$FOLDER/$name.log" 2>&1 </dev/null &
  echo $! >"$FOLDER/$name.pid"
}

# await NAME COMMAND...: retries the command; fails if the process exits, or after a minute.
await() {
  name=$1 tries=0
  shift
  until "$@" >/dev/null 2>&1; do
    tries=$((tries + 1))
    if ! alive "$name" || [ $tries -gt 300 ]; then
      echo "$name failed to start:" >&2
      tail -n 5 "$FOLDER/$name.log" >&2
      stop
      exit 1
    fi
    sleep 0.2
  done
}

# bucket_works: exit code 7 only means that the server has no lifecycle rules to check.
bucket_works() { "$MALACHI" doctor bucket "$bucket" || [ $? = 7 ]; }

# servers: starts a broker for each line of CONFIGS.
servers() {
  # The provider's variables, such as MALACHI_TLS_CA, must not configure the brokers.
  for variable in $(env | sed -n 's/^\(MALACHI_[A-Z0-9_]*\)=.*/\1/p'); do unset "$variable"; done
  export MALACHI_BUCKET="$bucket"
  for i in $(seq "$NODES"); do
    printf '%s\n' "$CONFIGS" | sed -n "${i}p" >"$FOLDER/broker$i.yaml"
    rm -f "$FOLDER/broker$i.ready"
    background "broker$i" "$MALACHI" server --config "$FOLDER/broker$i.yaml" --ready-file "$FOLDER/broker$i.ready"
  done
  for i in $(seq "$NODES"); do
    await "broker$i" test -s "$FOLDER/broker$i.ready"
  done
}

start() {
  mkdir -p "$FOLDER/buckets/malachi"
  bucket=dir:$FOLDER/buckets/malachi
  if [ -n "$VERSITYGW" ]; then
    # Credentials of a server that listens only on loopback.
    export ROOT_ACCESS_KEY=malachi-dev ROOT_SECRET_KEY=malachi-dev-secret AWS_ACCESS_KEY_ID=malachi-dev AWS_SECRET_ACCESS_KEY=malachi-dev-secret
    bucket="s3://malachi?path_style=true&endpoint=http://$S3"
    background s3 "$VERSITYGW" --port "$S3" --quiet --keep-alive --region us-east-1 posix "$FOLDER/buckets"
    await s3 bucket_works
  fi
  rm -f "$FOLDER/ready.json"
  if [ -n "$CONFIGS" ]; then
    servers
    return
  fi
  background brokers "$MALACHI" dev --nodes "$NODES" --api "$API" ${KAFKA:+--kafka "$KAFKA"} --data "$FOLDER/data-$NODES" --bucket "$bucket" --ready-file "$FOLDER/ready.json"
  await brokers test -s "$FOLDER/ready.json"
}

# terminate PIDFILE...: stops the processes together, and waits for them.
terminate() {
  for file; do
    if alive "$(basename "$file" .pid)"; then kill "$(cat "$file")"; fi
  done
  for file; do
    while alive "$(basename "$file" .pid)"; do sleep 0.2; done
    rm -f "$file"
  done
}

# Stop the brokers first, so that they can finish their uploads.
stop() {
  terminate "$FOLDER"/broker*.pid
  terminate "$FOLDER/s3.pid"
}

"$1"
