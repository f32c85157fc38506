# shellcheck shell=bash disable=SC2034 # the commands of the page use the variables
# Starts a cluster that meets docs/deploy/production.md, and sets the variables that the page uses.
export HOME=$PWD XDG_CONFIG_HOME=$PWD/config
CONFIG=$PWD/broker1.yaml OPS=https://127.0.0.1:4141 CA=$PWD/ca.pem BUCKET=dir:$PWD/bucket TOPIC=orders

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 \
  -subj /CN=malachi -keyout ca.key -out ca.pem
openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
  -subj /CN=broker -keyout broker.key -out broker.csr
printf 'subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n' > broker.ext
openssl x509 -req -in broker.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 365 \
  -extfile broker.ext -out broker.pem
(umask 077; openssl rand -base64 32 > gossip.keys)
admin=$(malachi key new admin.key)
mkdir bucket

for n in 1 2 3; do
  cat > broker$n.yaml <<END
data: data$n
api: 127.0.0.1:4${n}40
ops: 127.0.0.1:4${n}41
rpc: 127.0.0.1:4${n}42
raft: 127.0.0.1:4${n}43
gossip: 127.0.0.1:4${n}44
bootstrap_expect: 3
founders: [127.0.0.1:4142, 127.0.0.1:4242, 127.0.0.1:4342]
join: [127.0.0.1:4142, 127.0.0.1:4242, 127.0.0.1:4342]
vnodes: 2
attributes: [zone=z$n]
slot: broker-$n
tls_ca: ca.pem
tls_cert: broker.pem
tls_key: broker.key
gossip_keys: gossip.keys
admin_keys: ["$admin"]
bucket: $BUCKET
allowed_buckets: ["$BUCKET"]
END
  malachi server --config broker$n.yaml 2> broker$n.log &
done
for n in 1 2 3; do
  curl -fs --retry 300 --retry-delay 1 --retry-all-errors --cacert ca.pem https://127.0.0.1:4${n}41/readyz
done

malachi profile set prod --server 127.0.0.1:4140 --tls-ca ca.pem --key-file admin.key
malachi profile use prod
malachi policy update default --retention-max-age 30d --local-retention-max-age 2h
malachi topic create orders --deletion-protection
malachi user create shop --write orders
malachi user create prometheus --cluster view
malachi key create prometheus --out prometheus.key
echo u1:paid | malachi produce orders --key-sep :
until malachi cluster status | grep 'any one zone'; do sleep 1; done
