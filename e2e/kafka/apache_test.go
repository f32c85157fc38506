package kafka

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// apacheKafka configures one broker of Apache Kafka. Its clients use the listener PLAINTEXT.
type apacheKafka struct {
	settings string
	// moreListeners is empty, or begins with a comma.
	moreListeners string
	// login has the options with which a client signs in.
	login []kgo.Opt
}

// start returns a cluster of which only the Kafka methods work.
func (a apacheKafka) start(t testing.TB) *cluster {
	java, ports := findJava(t, "kafka"), testport.Reserve(t, 2)
	config := writeProperties(t, a.settings, "log.dirs="+t.TempDir(), "controller.quorum.voters=1@"+ports[1],
		"listeners=PLAINTEXT://"+ports[0]+",CONTROLLER://"+ports[1]+a.moreListeners, `
		node.id=1 process.roles=broker,controller controller.listener.names=CONTROLLER
		offsets.topic.replication.factor=1 offsets.topic.num.partitions=1 group.initial.rebalance.delay.ms=0
		transaction.state.log.replication.factor=1 transaction.state.log.min.isr=1
		transaction.state.log.num.partitions=1`)
	launch(t, java, "kafka.tools.StorageTool", "format", "-t", "bWlncmF0aW9uLXNvdXJjZQ", "-c", config).finish(t)
	c := &cluster{t: t, seeds: ports[:1]}
	k := c.connect(a.login...)
	launch(t, java, "kafka.Kafka", config).await(t, "Kafka is ready", func() error { return k.Ping(t.Context()) })
	return c
}

// startMirrorSource returns a Kafka broker on which the test may do anything, and a file with the
// settings of a SCRAM user who has only the ACLs that the manual asks for.
func startMirrorSource(t testing.TB) (source *cluster, properties string) {
	const loginModule = "org.apache.kafka.common.security.scram.ScramLoginModule"
	address := testport.Reserve(t, 1)[0]
	source = apacheKafka{moreListeners: ",SCRAM://" + address, settings: `
		listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SCRAM:SASL_PLAINTEXT
		listener.name.scram.sasl.enabled.mechanisms=SCRAM-SHA-512
		listener.name.scram.scram-sha-512.sasl.jaas.config=` + loginModule + `\trequired;
		authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer super.users=User:ANONYMOUS
		auto.create.topics.enable=false log.index.size.max.bytes=65536 log.cleaner.backoff.ms=200
		log.cleaner.dedupe.buffer.size=8000000 transaction.max.timeout.ms=3600000`}.start(t)
	a, _ := source.connectAdmin()
	check(t, alterPasswords(t, a.k, nil, upsert("mirror", sourcePassword, 2)))
	acls := []string{
		"mirror READ TOPIC *", "mirror DESCRIBE_CONFIGS TOPIC *", "mirror DESCRIBE GROUP *",
		"mirror DESCRIBE CLUSTER",
	}
	check(t, a.createACLs(acls...))
	// The broker applies metadata in order, so it then has the password too.
	testwait.Until(t, "the broker has the ACLs", func() bool { return len(a.listACLs(anyACL())) == len(acls) })

	properties = filepath.Join(t.TempDir(), "kafka.properties")
	check(t, os.WriteFile(properties, fmt.Appendf(nil, `bootstrap.servers=%s
security.protocol=SASL_PLAINTEXT
sasl.mechanism=SCRAM-SHA-512
sasl.jaas.config=%s required \
  username="mirror" password=%q;
`, address, loginModule, sourcePassword), 0o600))
	return source, properties
}

const sourcePassword = "the-source's-secret"
