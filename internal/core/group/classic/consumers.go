package classic

import "iter"

// ConsumerType is the protocol type of ordinary consumers.
const ConsumerType = "consumer"

// Consumer is a member with its partitions of one topic.
type Consumer struct {
	Member
	Partitions []int32
}

// ListConsumers returns the members that may read a topic, including each one whose subscription
// has an unknown format.
func (r Record) ListConsumers(topic string) []Consumer { return r.MapConsumers(topic)[topic] }

// MapConsumers is ListConsumers for several topics. It parses each member once.
func (r Record) MapConsumers(topics ...string) map[string][]Consumer {
	out := make(map[string][]Consumer, len(topics))
	for _, topic := range topics {
		out[topic] = nil
	}
	for _, m := range r.Members {
		own, known := r.parseTopics(m)
		for i := 0; !known && i < len(topics); i++ {
			if _, found := own[topics[i]]; !found {
				own[topics[i]] = nil
			}
		}
		for topic, partitions := range own {
			if list, wanted := out[topic]; wanted {
				out[topic] = append(list, Consumer{m, partitions})
			}
		}
	}
	return out
}

// ListAssigned returns the topics of the members' assignments. It can repeat a topic.
func (r Record) ListAssigned() (topics []string) {
	if r.ProtocolType != ConsumerType {
		return nil
	}
	for _, m := range r.Members {
		for topic := range Assigned(m.Assignment) {
			topics = append(topics, topic)
		}
	}
	return topics
}

// parseTopics returns a member's partitions of each subscribed or assigned topic, and whether its
// subscription has a known format. It reads only the start, which all versions share.
func (r Record) parseTopics(m Member) (topics map[string][]int32, known bool) {
	topics = map[string][]int32{}
	if r.ProtocolType != ConsumerType {
		return topics, false
	}
	subscription, _ := m.FindMetadata(r.Protocol)
	in := reader{rest: subscription}
	in.take(2) // the version
	for n := in.takeNumber(4); n > 0 && !in.short; n-- {
		topics[in.take(in.takeNumber(2))] = nil
	}
	for topic, encoded := range Assigned(m.Assignment) {
		for numbers := (reader{rest: encoded}); numbers.rest != ""; {
			topics[topic] = append(topics[topic], int32(numbers.takeNumber(4)))
		}
	}
	return topics, !in.short
}

// Assigned yields each topic in the well-formed start of a consumer's assignment, with its encoded
// partitions. It omits topics without any.
func Assigned(assignment string) iter.Seq2[string, string] {
	return func(yield func(topic, partitions string) bool) {
		in := reader{rest: assignment}
		in.take(2) // the version
		for n := in.takeNumber(4); n > 0 && !in.short; n-- {
			topic := in.take(in.takeNumber(2))
			if partitions := in.take(4 * in.takeNumber(4)); partitions != "" && !yield(topic, partitions) {
				return
			}
		}
	}
}

type reader struct {
	rest  string
	short bool
}

func (r *reader) take(n int64) (s string) {
	if r.short = r.short || n > int64(len(r.rest)); !r.short {
		s, r.rest = r.rest[:n], r.rest[n:]
	}
	return s
}

func (r *reader) takeNumber(size int64) (n int64) {
	for _, b := range []byte(r.take(size)) {
		n = n<<8 | int64(b)
	}
	return n
}
