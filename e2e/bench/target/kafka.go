package target

import (
	"context"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"golang.org/x/sync/errgroup"
)

const (
	kafkaPort           = 19200
	kafkaControllerPort = 19300
	// securePortShift lets a cluster with TLS run beside one without.
	securePortShift = 10
)

// kafkaSettings are those of all brokers. The defaults of the socket buffers and of the replicas'
// fetch size would limit throughput. Short delays let new topics replicate, and deleted ones free
// their disk space, at once.
const kafkaSettings = `process.roles=broker,controller
controller.listener.names=CONTROLLER
inter.broker.listener.name=DATA
group.initial.rebalance.delay.ms=0
auto.create.topics.enable=false
min.insync.replicas=2
socket.send.buffer.bytes=-1
socket.receive.buffer.bytes=-1
replica.socket.receive.buffer.bytes=-1
replica.fetch.max.bytes=8388608
replica.fetch.backoff.ms=50
log.segment.delete.delay.ms=100
log.initial.task.delay.ms=100
`

// kafkaJVMOptions are the heap size and collector settings of Kafka's start scripts. The last
// one keeps the compiler's threads alive, so that their CPU time can be told from the rest.
const kafkaJVMOptions = "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 " +
	"-XX:+ExplicitGCInvokesConcurrent -XX:MaxInlineLevel=15 -XX:-UseDynamicNumberOfCompilerThreads"

// Kafka runs brokers that are also the KRaft controllers, with the java on PATH.
type Kafka struct {
	// Jars is the directory of Kafka's jars.
	Jars string
	// Fsync gives new topics `flush.messages=1`, so that every replica fsyncs each append. It may
	// change while the cluster runs.
	Fsync bool
	// Secure enables TLS for clients and replication. Only Connect and OpenEvents support it.
	Secure bool

	servers
	admin *kadm.Client
	tls   *tls.Config
}

func (k *Kafka) shiftPort(port int) int {
	if k.Secure {
		return port + securePortShift
	}
	return port
}

// nativeCiphers puts Corretto's native security provider first, as a tuned installation does. The
// displaced provider takes the place of the provider for smart cards.
const nativeCiphers = `security.provider.1=com.amazon.corretto.crypto.provider.AmazonCorrettoCryptoProvider
security.provider.9=SUN
`

// prepareSecurity writes the files for TLS, if any, and returns the settings that use them.
func (k *Kafka) prepareSecurity(dir string) (settings string, jvmOptions []string, _ error) {
	const protocols = "listener.security.protocol.map=CONTROLLER:PLAINTEXT,DATA:"
	if !k.Secure {
		return protocols + "PLAINTEXT\n", nil, nil
	}
	keys, err := createCredentials(dir)
	if err != nil {
		return "", nil, err
	}
	k.tls = keys.tls
	store, providers := filepath.Join(dir, "store.pem"), filepath.Join(dir, "java.security")
	settings = protocols + "SSL\nssl.keystore.type=PEM\nssl.truststore.type=PEM\n" +
		fmt.Sprintf("ssl.keystore.location=%s\nssl.truststore.location=%[1]s\n", store)
	return settings, []string{"-Djava.security.properties=" + providers}, errors.Join(
		os.WriteFile(store, slices.Concat(keys.keyPEM, keys.certPEM), 0o600),
		os.WriteFile(providers, []byte(nativeCiphers), 0o600))
}

// Start implements Cluster.
func (k *Kafka) Start(ctx context.Context, dir string) error {
	security, jvmOptions, err := k.prepareSecurity(dir)
	if err != nil {
		return err
	}
	var voters []string
	for i := range replicas {
		voters = append(voters, fmt.Sprintf("%d@%s", i, loopback(k.shiftPort(kafkaControllerPort)+i)))
	}
	classPath, clusterID := filepath.Join(k.Jars, "*"), base64.RawURLEncoding.EncodeToString([]byte("benchpeers-kafka"))
	var formats errgroup.Group
	for i := range replicas {
		data := filepath.Join(dir, fmt.Sprint(i))
		file, address := data+".properties", loopback(k.shiftPort(kafkaPort)+i)
		config := kafkaSettings + security + fmt.Sprintf(
			"node.id=%d\nlog.dirs=%s\nlisteners=DATA://%s,CONTROLLER://%s\ncontroller.quorum.voters=%s\n",
			i, data, address, loopback(k.shiftPort(kafkaControllerPort)+i), strings.Join(voters, ","))
		k.servers = append(k.servers, &Process{
			Dir: data, ready: acceptsConnections(address),
			args: slices.Concat([]string{"java", "-cp", classPath}, strings.Fields(kafkaJVMOptions), jvmOptions,
				[]string{"kafka.Kafka", file}),
		})
		formats.Go(func() error {
			if err := os.WriteFile(file, []byte(config), 0o600); err != nil {
				return err
			}
			out, err := exec.CommandContext(ctx, "java", "-XX:TieredStopAtLevel=1", "-cp", classPath,
				"kafka.tools.StorageTool", "format", "-t", clusterID, "-c", file).CombinedOutput()
			if err != nil {
				return fmt.Errorf("format Kafka's storage: %w: %s", err, out)
			}
			return nil
		})
	}
	if err := formats.Wait(); err != nil {
		return err
	}
	if err := StartAll(ctx, k.servers...); err != nil {
		return err
	}
	c, err := k.Connect()
	if err != nil {
		return err
	}
	k.admin = kadm.NewClient(c)
	return Retry(ctx, func(ctx context.Context) error {
		metadata, err := k.admin.BrokerMetadata(ctx)
		if err == nil && len(metadata.Brokers) < replicas {
			err = errors.New("not all brokers have registered")
		}
		return err
	})
}

// Stop implements Cluster.
func (k *Kafka) Stop() {
	if k.admin != nil {
		k.admin.Close()
	}
	k.servers.Stop()
}

// CreateTopic implements Cluster.
func (k *Kafka) CreateTopic(ctx context.Context, topic string) error {
	if err := k.CreatePartitioned(ctx, topic, 1); err != nil {
		return err
	}
	return Retry(ctx, func(ctx context.Context) error { // the leader learns of the topic later
		_, err := k.readEndOffset(ctx, topic)
		return err
	})
}

// CreatePartitioned implements Partitioned.
func (k *Kafka) CreatePartitioned(ctx context.Context, topic string, partitions int32) error {
	config := map[string]*string{}
	if k.Fsync {
		config["flush.messages"] = new("1")
	}
	_, err := k.admin.CreateTopic(ctx, partitions, replicas, config, topic)
	return err
}

// Connect implements Partitioned.
func (k *Kafka) Connect(options ...kgo.Opt) (*kgo.Client, error) {
	if k.Secure {
		options = append(options, kgo.DialTLSConfig(k.tls))
	}
	return newKafkaClient(k.shiftPort(kafkaPort), options...)
}

// Clear implements Reusable.
func (k *Kafka) Clear(ctx context.Context) error {
	topics, err := k.admin.ListTopics(ctx)
	if err != nil {
		return err
	}
	if _, err := k.admin.DeleteTopics(ctx, topics.Names()...); err != nil {
		return err
	}
	return Retry(ctx, func(context.Context) error {
		for _, p := range k.servers {
			if left, _ := filepath.Glob(filepath.Join(p.Dir, TopicPrefix+"*")); len(left) > 0 {
				return fmt.Errorf("%s was not deleted", left[0])
			}
		}
		return nil
	})
}

func (k *Kafka) readEndOffset(ctx context.Context, topic string) (int64, error) {
	offsets, err := k.admin.ListEndOffsets(ctx, topic)
	if err != nil {
		return 0, err
	}
	end, found := offsets.Lookup(topic, 0)
	if !found {
		return 0, fmt.Errorf("topic %s has no partition", topic)
	}
	return end.Offset, end.Err
}

func (k *Kafka) describe(ctx context.Context, topic string) (kadm.PartitionDetail, error) {
	topics, err := k.admin.ListTopics(ctx, topic)
	if err != nil {
		return kadm.PartitionDetail{}, err
	}
	partition, found := topics[topic].Partitions[0]
	if !found || partition.Leader < 0 {
		return partition, fmt.Errorf("topic %s has no leader", topic)
	}
	return partition, nil
}

// CheckCount implements Store. It also checks that all replicas are in sync.
func (k *Kafka) CheckCount(ctx context.Context, topic string, records int64) error {
	partition, err := k.describe(ctx, topic)
	if err != nil {
		return err
	}
	if len(partition.ISR) < replicas {
		return fmt.Errorf("topic %s has only %d in-sync replicas", topic, len(partition.ISR))
	}
	end, err := k.readEndOffset(ctx, topic)
	if err != nil {
		return err
	}
	return compareCount(topic, records, end, 0)
}

// Leader implements Store.
func (k *Kafka) Leader(ctx context.Context, topic string) (*Process, error) {
	partition, err := k.describe(ctx, topic)
	if err != nil {
		return nil, err
	}
	return k.servers[partition.Leader], nil
}

// Consume implements Store.
func (*Kafka) Consume(ctx context.Context, topic string, f func([]byte) bool) error {
	return consumeKafka(ctx, kafkaPort, topic, f)
}

// NewProducer implements Cluster.
func (*Kafka) NewProducer(context.Context, string) (Producer, error) {
	return newKafkaProducer(kafkaPort)
}
