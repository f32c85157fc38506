package main

import (
	"context"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// interruptingWriter interrupts the command as soon as it prints.
type interruptingWriter struct {
	printed   strings.Builder
	interrupt func()
}

func (w *interruptingWriter) Write(p []byte) (int, error) {
	w.interrupt()
	return w.printed.Write(p)
}

func TestInterruptedMergeReportsPrintedRecords(t *testing.T) {
	t.Parallel()
	server := clienttest.Start(t)
	producer := server.Client(t, "t")
	for _, value := range []string{"a", "b", "c"} {
		if err := producer.Produce(t.Context(), "t", client.Record{Value: []byte(value)}); err != nil {
			t.Fatal(err)
		}
	}
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	out := &interruptingWriter{interrupt: interrupt}
	var messages strings.Builder
	run(ctx, []string{"--server", server.URL(), "consume", "t", "--group", "g", "--exit-at-end", "--merge", "arrival"},
		terminal.Streams{Out: out, Err: &messages})
	if strings.Count(out.printed.String(), "\n") != 3 || !strings.Contains(messages.String(), "read 3 records") {
		t.Errorf("printed %q and reported %q", &out.printed, &messages)
	}
}
