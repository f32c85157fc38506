package heaptrim

import "runtime/metrics"

// IsExhausted reports whether the live heap and the stacks have nearly reached the runtime's memory
// limit, so that no garbage collection could make room for more.
func IsExhausted() bool {
	samples := []metrics.Sample{
		{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/stacks:bytes"}, {Name: "/gc/gomemlimit:bytes"},
	}
	metrics.Read(samples)
	live, stacks, limit := samples[0].Value.Uint64(), samples[1].Value.Uint64(), samples[2].Value.Uint64()
	return live+stacks > limit/8*7 // the rest is the runtime's own memory, and fragmentation
}
