package kafka

import (
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// library is everything that the listener assumes about a client library. The zero value is an
// unknown library. Only identifyLibrary looks at a client's name.
type library struct {
	// codecs need no optional package or system library. usualCodecs are in a default installation.
	codecs, usualCodecs records.CodecSet
	// readsAppendTime: it takes the time of all records from a batch that has LogAppendTime.
	readsAppendTime bool
	// adoptsTopicIDs: it follows a topic name to its next ID.
	adoptsTopicIDs bool
	// deliversMarkers: it can pass a control record to the application.
	deliversMarkers bool
	// wantsElasticMarked: it wants elastic topics listed with an error, and reports them.
	wantsElasticMarked bool
	// overtakes: it sends to a partition's new leader while batches are in flight to the old one.
	overtakes bool
	// resendsInOrder: after a retryable error, its idempotent producer sends the same batches
	// again, with the same sequences.
	resendsInOrder bool
	// produceTimeout, if not 0, is half the time in which it must have sent a request. It would
	// otherwise send all of it again, and might never get further on a slow cluster.
	produceTimeout time.Duration
}

// identifyLibrary is the table of the known libraries.
func identifyLibrary(req *kmsg.ApiVersionsRequest) library {
	switch name, version := req.ClientSoftwareName, req.ClientSoftwareVersion; {
	case name == "apache-kafka-java":
		return library{
			codecs:          records.SetOf(compression.Gzip, compression.LZ4), // the others load native code
			usualCodecs:     records.AllCodecs,
			readsAppendTime: true,
			adoptsTopicIDs:  true,
			overtakes:       true,
			resendsInOrder:  true,
		}
	case strings.Contains(name+version, "rdkafka"), strings.HasPrefix(name, "confluent-kafka"):
		return library{
			codecs:          records.SetOf(compression.LZ4), // a build can omit the others
			usualCodecs:     records.AllCodecs,
			readsAppendTime: true,
			adoptsTopicIDs:  true,
			resendsInOrder:  true,
		}
	case name == "kgo": // franz-go
		return library{
			codecs: records.AllCodecs, readsAppendTime: true, resendsInOrder: true, produceTimeout: 5 * time.Second,
		}
	case name == mirror.SoftwareName: // the copier of a mirror
		return library{
			codecs:             records.AllCodecs,
			readsAppendTime:    true,
			adoptsTopicIDs:     true,
			wantsElasticMarked: true,
		}
	case req.Version == 0: // as kafka-go's Reader asks, without a name
		return library{deliversMarkers: true}
	}
	return library{}
}

// skipsMarkers reports whether the sender of a Fetch request hides control records. kafka-go's
// Reader fetches one partition, in an old version.
func (l *library) skipsMarkers(version int16, partitions int) bool {
	const lastKafkaGoVersion = 10
	return !l.deliversMarkers || version > lastKafkaGoVersion || partitions > 1
}
