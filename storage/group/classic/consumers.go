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
func (r Record) ListConsumers(topic string) (out []Consumer) {
	for _, m := range r.Members {
		subscription, _ := m.FindMetadata(r.Protocol)
		if r.ProtocolType != ConsumerType {
			out = append(out, Consumer{Member: m})
		} else if own := listAssigned(m.Assignment, topic); len(own) > 0 || maySubscribe(subscription, topic) {
			out = append(out, Consumer{m, own})
		}
	}
	return out
}

// maySubscribe reads the start of a subscription, which all versions share.
func maySubscribe(subscription, topic string) bool {
	in := reader{rest: subscription}
	in.take(2) // the version
	for n := in.takeNumber(4); n > 0 && !in.short; n-- {
		if in.take(in.takeNumber(2)) == topic {
			return true
		}
	}
	return in.short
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

func listAssigned(assignment, topic string) (partitions []int32) {
	for name, encoded := range Assigned(assignment) {
		for numbers := (reader{rest: encoded}); name == topic && numbers.rest != ""; {
			partitions = append(partitions, int32(numbers.takeNumber(4)))
		}
	}
	return partitions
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
