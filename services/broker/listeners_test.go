package broker_test

import (
	"crypto/tls"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/host/transport"
)

func openKafka(t *testing.T, seed string, opts ...kgo.Opt) *kgo.Client {
	k, err := kgo.NewClient(append(opts, kgo.SeedBrokers(seed))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(k.Close)
	return k
}

// listAdvertised returns every address in the responses of a client's seed broker, sorted.
func listAdvertised(t *testing.T, k *kgo.Client) []string {
	found := map[string]bool{}
	add := func(host string, port int32) { found[fmt.Sprint(host, ":", port)] = true }
	keys := strings.Fields("a b c d e f g h")
	for _, req := range []kmsg.Request{
		kmsg.NewPtrMetadataRequest(), kmsg.NewPtrDescribeClusterRequest(),
		&kmsg.FindCoordinatorRequest{CoordinatorKeys: keys},
		&kmsg.FindCoordinatorRequest{CoordinatorKeys: keys, CoordinatorType: 1},
	} {
		res, err := k.SeedBrokers()[0].Request(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		switch res := res.(type) {
		case *kmsg.MetadataResponse:
			for _, b := range res.Brokers {
				add(b.Host, b.Port)
			}
		case *kmsg.DescribeClusterResponse:
			for _, b := range res.Brokers {
				add(b.Host, b.Port)
			}
		case *kmsg.FindCoordinatorResponse:
			for _, b := range res.Coordinators {
				if b.ErrorCode == 0 {
					add(b.Host, b.Port)
				}
			}
		}
	}
	return slices.Sorted(maps.Keys(found))
}

func TestKafkaResponsesNameTheListenerThatWasCalled(t *testing.T) {
	t.Parallel()
	c, advertised := testcluster.New(t, 3), map[string][]string{}
	for i, b := range c.Brokers {
		ports := testport.Reserve(t, 3)
		outside := strings.Replace(ports[1], "127.0.0.1", "localhost", 1)
		b.Kafka, b.KafkaAutoCreate = ports[0], true
		b.KafkaListeners = []string{"outside://" + ports[1] + "?advertise=" + outside}
		advertised["main"] = append(advertised["main"], b.Kafka)
		advertised["outside"] = append(advertised["outside"], outside)
		if i == 2 { // as at the start of a rollout
			b.KafkaListeners = append(b.KafkaListeners, "partial://"+ports[2])
			advertised["partial"] = ports[2:]
		}
	}
	c.Start()
	for name, want := range advertised {
		slices.Sort(want)
		for _, seed := range want {
			k := openKafka(t, seed)
			var got []string
			testwait.Until(t, "all brokers are listed", func() bool {
				got = listAdvertised(t, k)
				return len(got) >= len(want)
			})
			if !slices.Equal(got, want) {
				t.Fatalf("%s: got %v, want %v", name, got, want)
			}
		}
		opts := []kgo.Opt{kgo.AllowAutoTopicCreation(), kgo.ConsumeTopics(name)}
		if name == "outside" {
			opts = append(opts, kgo.ConsumerGroup("g"))
		}
		producer := openKafka(t, want[0], kgo.AllowAutoTopicCreation())
		if err := producer.ProduceSync(t.Context(), &kgo.Record{Topic: name}).FirstErr(); err != nil {
			t.Fatalf("%s: got %v, want no error", name, err)
		}
		if got := openKafka(t, want[0], opts...).PollFetches(t.Context()); got.NumRecords() != 1 {
			t.Errorf("%s: %d records, %v", name, got.NumRecords(), got.Err())
		}
	}
}

func TestEachKafkaListenerHasItsOwnTLSSetting(t *testing.T) {
	t.Parallel()
	files, roots := certificates(t)
	b, ports := testcluster.New(t, 1).Brokers[0], testport.Reserve(t, 4)
	b.TLS, b.Kafka = files, ports[0]
	b.KafkaListeners = []string{"a://" + ports[1], "b://" + ports[2] + "?tls=on", "c://" + ports[3] + "?tls=off"}
	b.Start()
	for i, hasTLS := range []bool{true, true, true, false} {
		for _, secure := range []*tls.Config{{RootCAs: roots}, nil} {
			err := openKafka(t, ports[i], kgo.DialTLSConfig(secure)).Ping(t.Context())
			if usesTLS := secure != nil; (err == nil) != (usesTLS == hasTLS) {
				t.Errorf("listener %d, client with TLS %t: %v", i, usesTLS, err)
			}
		}
	}
}

func TestKafkaListenersAreValidated(t *testing.T) {
	const local = "a://127.0.0.1:9094"
	check := func(cfg broker.Config, entries, want string) {
		t.Helper()
		cfg.Data, cfg.KafkaListeners = "data", strings.Fields(entries)
		if err := cfg.Validate(); (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %q", entries, err, want)
		}
	}
	cfg := broker.Config{Kafka: "127.0.0.1:9092"}
	check(broker.Config{}, local, "needs the main listener")
	check(cfg, local+"?tls=on", "requires tls_cert")
	check(cfg, "a://0.0.0.0:9094?advertise=h:1", "no transport security")
	cfg.TLS = transport.Files{Cert: "cert", Key: "key"}
	check(cfg, "PLAINTEXT_HOST://[::1]:9094?advertise=[::1]:1&tls=off", "")
	check(cfg, "a://0.0.0.0:9094?advertise=h:1", "")
	check(cfg, "a://0.0.0.0:9094?advertise=h:1&tls=off", "remove tls=off")
	check(cfg, "a://0.0.0.0:9094", "set the option advertise")
	check(cfg, local+"?advertise=h", "set the option advertise")
	check(cfg, local+"?advertise="+strings.Repeat("h", 127)+":1", "at most 128 bytes")
	check(cfg, "127.0.0.1:9094", "want NAME://")
	check(cfg, "://127.0.0.1:9094", "want a name")
	check(cfg, "a://:9094", "want a host")
	check(cfg, "a://127.0.0.1:9092", "kafka already uses this port")
	check(cfg, local+" A://127.0.0.1:9095", "names a twice")
	check(cfg, local+"?tls=true", "tls=on or tls=off")
	check(cfg, local+"?tls=on&tls=off", "given twice")
	cfg.Attributes = map[string]string{"malachi/kafka/b": "h:1"}
	check(cfg, local, "is reserved")
	for i := range 15 {
		cfg.Attributes[fmt.Sprint(i)] = "x"
	}
	check(cfg, local, "at most 16 together")
}

func TestKafkaListenerAdvertisesAnAddressThatItListensOn(t *testing.T) {
	for address, want := range map[string]string{
		"0.0.0.0:9094": "broker1:9094", "[::]:9094": "broker1:9094", "127.0.0.1:9094": "127.0.0.1:9094",
	} {
		cfg := broker.Config{Advertise: "broker1", KafkaListeners: []string{"a://" + address}}
		if got := cfg.NamedListeners(); len(got) != 1 || got[0].Advertise != want {
			t.Errorf("%s: got %+v, want %s", address, got, want)
		}
	}
}

func TestCoordinatorWithoutTheListenerIsLogged(t *testing.T) {
	t.Parallel()
	c, ports := testcluster.New(t, 3), testport.Reserve(t, 6)
	for i, b := range c.Brokers {
		b.Vnodes, b.Kafka = 1, ports[3+i]
		b.KafkaListeners = []string{fmt.Sprintf("outside%d://%s", i, ports[i])}
	}
	c.Start()
	first, second := openKafka(t, ports[0]), openKafka(t, ports[1]) // at most one is the coordinator
	testwait.Until(t, "a broker names the cause", func() bool {
		listAdvertised(t, first)
		listAdvertised(t, second)
		return logged(c, "a coordinator that lacks its listener")
	})
}
