# shellcheck shell=bash
# Installs the files of the secret. main.tf prepends region and secret, and the brokers module runs
# it with -euo pipefail. Each file is replaced atomically.
new=$(mktemp -d /etc/malachi/.new.XXXXXX)
trap 'rm -rf "$new"' EXIT
aws --region "${region:?}" secretsmanager get-secret-value --secret-id "${secret:?}" \
  --query SecretBinary --output text | base64 -d | tar -xz -C "$new"
cd "$new" || exit
files=(ca.pem broker.key broker.pem gossip.keys) # these are required
for file in *; do
  case $file in
  ca.pem | broker.key | broker.pem | gossip.keys) ;;
  server.yaml | environment | refresh.sh) echo "ignoring $file: the secret cannot replace it" >&2 ;;
  *) if [ -f "$file" ] && [ ! -L "$file" ]; then files+=("./$file"); fi ;;
  esac
done
chmod 400 "${files[@]}"
chown malachi: "${files[@]}"
# A running broker ignores invalid files, but could not start again with them.
settings=$(</etc/malachi/server.yaml)
for file in "${files[@]#./}"; do
  settings=${settings//"/etc/malachi/$file"/"$new/$file"}
done
staged=$(mktemp "$new/.XXXXXX.yaml")
printf '%s\n' "$settings" >"$staged"
malachi server --check --config "$staged"
for file in "${files[@]}"; do
  cmp -s "$file" "../$file" || mv -f "$file" ..
done
