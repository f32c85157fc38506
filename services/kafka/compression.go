package kafka

import (
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// zstdFetchVersion is the first version of Fetch whose responses can have zstd.
const zstdFetchVersion = 10

// chooseCodecs returns what a consumer may be sent: the producer's codec, the topic's, or none.
//
// The protocol does not negotiate codecs, and a consumer that lacks one cannot get past the batch.
// It therefore gets only the codecs that it is known to have (INV-W14).
func chooseCodecs(l *library, version int16, topic *override.Set) records.Codecs {
	known := l.codecs
	if topic.KafkaCodecs {
		known |= l.usualCodecs
	}
	if topic.OwnCompression {
		known = records.AllCodecs
	}
	if version < zstdFetchVersion {
		known &^= records.SetOf(compression.Zstd)
	}
	codecs := records.Codecs{OfProducer: known}
	name := topic.Declared.Find(override.NameCompression)
	for declared := compression.None; declared <= compression.Zstd; declared++ {
		if name != declared.String() {
			continue
		}
		if known.Has(declared) {
			codecs.Declared = declared
		}
		// The topic's owner has vouched only for this codec.
		if topic.OwnCompression || declared == compression.None {
			codecs.OfProducer &= records.SetOf(declared)
		}
	}
	return codecs
}
