package kafka

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/tiering/policy/override"
)

func TestConsumerGetsOnlyCodecsThatItIsKnownToHave(t *testing.T) {
	inv.Covers(t, "INV-W14")
	const java, all = "apache-kafka-java", records.AllCodecs
	const none, zstd = compression.None, compression.Zstd
	declare := func(before override.Set, value string) override.Set {
		changes := map[string]string{override.NameCompression: value}
		s, err := before.With(changes)
		if err != nil {
			t.Fatal(err)
		}
		return override.FromProto(s.AfterDeclaring(before, changes).ToProto())
	}
	// A version before 0.7.0 has only stored the value.
	store := func(value string) override.Set {
		s := declare(override.Set{}, value)
		s.OwnCompression = false
		return s
	}
	old, fresh := override.Set{}, override.Set{KafkaCodecs: true}
	dormant, own := store("zstd"), declare(old, "zstd")
	inJava := records.SetOf(compression.Gzip, compression.LZ4)
	for name, test := range map[string]struct {
		client     string
		version    int16
		topic      override.Set
		ofProducer records.CodecSet
		declared   compression.Codec
	}{
		"old topic, Java":       {java, 12, old, inJava, none},
		"old topic, librdkafka": {"librdkafka", 12, old, records.SetOf(compression.LZ4), none},
		"old topic, franz-go":   {"kgo", 12, old, all, none},
		"old topic, unknown":    {"other", 12, old, 0, none},
		"new topic, Java":       {java, 12, fresh, all, none},
		"new topic, librdkafka": {"confluent-kafka-go", 12, fresh, all, none},
		"new topic, unknown":    {"other", 12, fresh, 0, none},
		"dormant, Java":         {java, 12, dormant, inJava, none},
		"dormant, franz-go":     {"kgo", 12, dormant, all, zstd},
		"dormant uncompressed":  {"kgo", 12, store("uncompressed"), 0, none},
		"repeated":              {"other", 12, declare(dormant, "zstd"), 0, none},
		"changed":               {"other", 12, declare(dormant, "producer"), all, none},
		"first set":             {"other", 12, own, records.SetOf(zstd), zstd},
		"Fetch before zstd":     {"other", 9, own, 0, none},
		"removed":               {"other", 12, declare(own, override.Inherit), 0, none},
		"invalid":               {"other", 12, declare(own, "brotli"), 0, none},
	} {
		l := identifyLibrary(&kmsg.ApiVersionsRequest{Version: 3, ClientSoftwareName: test.client})
		want := records.Codecs{OfProducer: test.ofProducer, Declared: test.declared}
		if got := chooseCodecs(&l, test.version, &test.topic); got != want {
			t.Errorf("%s: got %+v, want %+v", name, got, want)
		}
	}
}
