package kafka

import (
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// zstdFetchVersion is the first version of Fetch whose responses can have zstd.
const zstdFetchVersion = 10

// chooseCodecs returns what a consumer may be sent, and false if the topic forbids compression.
//
// The protocol does not negotiate codecs, and many libraries need an optional package for all but
// gzip. The consumer cannot be expected to have the producer's codec either, because native
// producers have other ones. So it gets only what its library always includes. Java and librdkafka
// rely on a native library for zstd, so they get that only if the topic's owner asks for it.
func chooseCodecs(l library, version int16, topic override.Declared) (_ records.Codecs, compresses bool) {
	declared := topic.Find(override.NameCompression)
	hasAllCodecs := l == franzGo || l == copier
	isKnown := l == java || l == librdkafka || hasAllCodecs
	hasZstd := hasAllCodecs || (isKnown && declared == "zstd")
	return records.Codecs{LZ4: isKnown, Zstd: hasZstd && version >= zstdFetchVersion}, declared != "uncompressed"
}
