// Package assignment reads the partition assignments of Kafka consumers.
package assignment

import "github.com/malachilog/malachi/services/controlplane/metadata"

// ListTopics reads as much of a consumer's assignment as is well-formed, as
// classic.Record.ListConsumers does.
func ListTopics(rest string) (topics []string) {
	take := func(n int64) (s string) {
		if n > int64(len(rest)) {
			rest, n = "", 0
		}
		s, rest = rest[:n], rest[n:]
		return s
	}
	takeNumber := func(size int64) (n int64) {
		for _, b := range []byte(take(size)) {
			n = n<<8 | int64(b)
		}
		return n
	}
	take(2) // the version
	for n := takeNumber(4); n > 0 && rest != ""; n-- {
		topic := take(takeNumber(2))
		if take(4*takeNumber(4)) != "" && metadata.ValidTopicName(topic) == nil {
			topics = append(topics, topic)
		}
	}
	return topics
}
