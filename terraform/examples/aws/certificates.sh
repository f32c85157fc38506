# shellcheck shell=bash
# Installs the files of the secret. main.tf prepends region and secret, and the brokers module runs
# it with -euo pipefail. Each file is replaced atomically.
new=$(mktemp -d /etc/malachi/.new.XXXXXX)
trap 'rm -rf "$new"' EXIT
aws --region "${region:?}" secretsmanager get-secret-value --secret-id "${secret:?}" \
  --query SecretBinary --output text | base64 -d | tar -xz -C "$new"
cd "$new" || exit
files=(ca.pem broker.key broker.pem gossip.keys)
chmod 400 "${files[@]}"
chown malachi: "${files[@]}"
# A running broker ignores invalid files, but could not start again with them.
MALACHI_TLS_CA=$new/ca.pem MALACHI_TLS_KEY=$new/broker.key MALACHI_TLS_CERT=$new/broker.pem \
  MALACHI_GOSSIP_KEYS=$new/gossip.keys malachi server --check --config /etc/malachi/server.yaml
for file in "${files[@]}"; do
  cmp -s "$file" "../$file" || mv -f "$file" ..
done
