package target

import (
	"context"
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
)

// kafkaSettings are those of all brokers. The defaults of the socket buffers and of the replicas'
// fetch size would limit throughput. Short delays let new topics replicate, and deleted ones free
// their disk space, at once.
const kafkaSettings = `process.roles=broker,controller
controller.listener.names=CONTROLLER
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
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

// kafkaJVMOptions are the heap size and collector settings of Kafka's start scripts.
const kafkaJVMOptions = "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35 " +
	"-XX:+ExplicitGCInvokesConcurrent -XX:MaxInlineLevel=15"

// Kafka runs brokers that are also the KRaft controllers, with the java on PATH.
type Kafka struct {
	// Jars is the directory of Kafka's jars.
	Jars string
	// Fsync gives new topics `flush.messages=1`, so that every replica fsyncs each append. It may
	// change while the cluster runs.
	Fsync bool

	servers
	admin *kadm.Client
}

// Start implements Cluster.
func (k *Kafka) Start(ctx context.Context, dir string) error {
	var voters []string
	for i := range replicas {
		voters = append(voters, fmt.Sprintf("%d@%s", i, loopback(kafkaControllerPort+i)))
	}
	classPath, clusterID := filepath.Join(k.Jars, "*"), base64.RawURLEncoding.EncodeToString([]byte("benchpeers-kafka"))
	var formats errgroup.Group
	for i := range replicas {
		data := filepath.Join(dir, fmt.Sprint(i))
		file, address := data+".properties", loopback(kafkaPort+i)
		config := kafkaSettings + fmt.Sprintf(
			"node.id=%d\nlog.dirs=%s\nlisteners=PLAINTEXT://%s,CONTROLLER://%s\ncontroller.quorum.voters=%s\n",
			i, data, address, loopback(kafkaControllerPort+i), strings.Join(voters, ","))
		k.servers = append(k.servers, &Process{
			Dir: data, ready: acceptsConnections(address),
			args: slices.Concat([]string{"java", "-cp", classPath}, strings.Fields(kafkaJVMOptions),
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
	c, err := newKafkaClient(kafkaPort)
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
func (*Kafka) Connect(options ...kgo.Opt) (*kgo.Client, error) {
	return newKafkaClient(kafkaPort, options...)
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
