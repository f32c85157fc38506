package broker

import (
	"time"

	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
)

// traceHooks are all nil if tracing is off, so that it costs nothing.
type traceHooks struct {
	call    rpc.CallTracer
	produce func(topic storage.TopicUID, b []byte, outcome string, began time.Time, appended storage.Time)
	fetch   fetch.Tracer
}

func (b *Broker) listTraceHooks() traceHooks {
	t := b.telemetry.Traces()
	if t == nil {
		return traceHooks{}
	}
	return traceHooks{call: t.StartCall, produce: t.Produced, fetch: t}
}
