package broker

import (
	"cmp"
	"context"
	"net"
	"strconv"
	"sync"

	native "github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/broker/connlimit"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/services/kafka/admin"
	"github.com/malachilog/malachi/services/kafka/groups"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
)

// wireKafka creates the Kafka listener's server, if it is configured. It translates Kafka's admin
// calls into calls of adminAPI.
func (b *Broker) wireKafka(appender *produce.Service, adminAPI *native.Service) {
	if b.net.kafka == nil {
		return
	}
	b.kafka = kafka.New(kafka.Config{
		Self: b.self, Advertise: b.KafkaAddr(), Named: b.cfg.NamedListeners(), AutoCreate: b.cfg.KafkaAutoCreate,
		DefaultPartitions: int32(b.cfg.KafkaDefaultPartitions),
	}, kafka.Deps{
		SetIdle:    connlimit.SetIdle,
		Supervisor: b.supervisor,
		Admission:  b.admission, ControlPlane: b.cp, Produce: appender, Admin: adminAPI,
		Fetch: b.pages, Replicas: b.router, Gate: b.gate, Transactions: b.transactions,
		Brokers: b.listPlacementBrokers, Observe: b.telemetry.KafkaRequest, Logger: b.log,
	})
	b.backEdges.kafka.Bind(b.kafka)
	admin.RegisterPasswords(b.kafka, b.users)
	b.kafkaGroups = groups.New(groups.Config{Self: b.self, SessionTimeout: b.cfg.KafkaSessionTimeout}, groups.Deps{
		Server: b.kafka, ControlPlane: b.cp, Native: b.groups, Logger: b.log,
		Transactions: b.transactions, AwaitOffsets: b.groups.AwaitOffsets, LogReset: b.groups.LogReset,
	})
	admin.Register(
		admin.Config{Self: b.self, AutoCreate: b.cfg.KafkaAutoCreate, IgnoreGuarantees: b.cfg.KafkaIgnoreGuarantees},
		admin.Deps{
			Server: b.kafka, ControlPlane: b.cp, Native: adminAPI, Access: b.users,
			MeasureRanges: b.stats.MeasureRanges,
		},
	)
}

// viewKafka lets the native API show what Kafka clients see. The listener is wired after that API.
func (b *Broker) viewKafka() native.Kafka {
	findLeader := func(t *metadata.Topic, partition int32) (storage.BrokerID, string) {
		if b.net.kafka == nil {
			return 0, ""
		}
		nodes := b.backEdges.kafka.Get().Nodes()
		leader := nodes.Leader(t, partition)
		node, found := nodes.Find(leader)
		if !found {
			return 0, ""
		}
		return leader, net.JoinHostPort(node.Host, strconv.Itoa(int(node.Port)))
	}
	return native.Kafka{FindLeader: findLeader, ListSettings: admin.ListSettings}
}

func (b *Broker) serveKafka(ctx context.Context) {
	if b.kafka != nil {
		var coordinator sync.WaitGroup
		defer coordinator.Wait()
		coordinator.Go(func() { b.kafkaGroups.Run(ctx) })
		b.kafka.Run(ctx, b.net.wrapKafkaListeners(b.closing, b.transportDeps()))
	}
}

// KafkaAddr returns the advertised address of the Kafka listener, or "" if it is off.
func (b *Broker) KafkaAddr() string {
	if b.net.kafka == nil {
		return ""
	}
	return cmp.Or(b.cfg.KafkaAdvertise, b.net.advertisedAddress(b.net.kafka.Addr().String()))
}
