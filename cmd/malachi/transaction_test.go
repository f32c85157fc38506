package main

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// cmdTransact is `transact PRODUCER TOPIC`: commit one record in a native transaction.
func cmdTransact(ts *testscript.TestScript, _ bool, args []string) {
	ctx := context.Background()
	c, err := client.New(client.Config{Servers: []string{ts.Getenv("MALACHI_SERVER")}})
	ts.Check(err)
	defer c.Close(ctx)
	p, err := c.OpenProducer(ctx, args[0])
	ts.Check(err)
	ts.Check(p.Transact(ctx, client.Write{Topic: args[1], Records: []client.Record{{Value: []byte("committed")}}}))
}

// cmdBegin is `begin ADDRESS ID TOPIC`: leave a Kafka transaction with one record open.
func cmdBegin(ts *testscript.TestScript, _ bool, args []string) {
	// The transaction must stay open however slowly the script runs.
	c, err := kgo.NewClient(kgo.SeedBrokers(args[0]), kgo.TransactionalID(args[1]), kgo.TransactionTimeout(time.Hour))
	ts.Check(err)
	defer c.Close()
	ts.Check(c.BeginTransaction())
	ts.Check(c.ProduceSync(context.Background(), &kgo.Record{Topic: args[2], Value: []byte("open")}).FirstErr())
}

// A real transaction stays committing only while a range is blocked.
func TestGiveUpShowsTheCauseAndSendsTheSerial(t *testing.T) {
	stuck := &v1.Transaction{
		Id: "stuck", State: v1.Transaction_COMMITTING, Serial: 7, ChangeTime: timestamppb.Now(),
		Topics: []string{"a"}, Groups: []string{"in/g"}, Cause: "a range is blocked",
	}
	var got v1.GiveUpTransactionRequest
	broker := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/proto")
		switch body, _ := io.ReadAll(r.Body); r.URL.Path {
		case api.TransactionServiceGetTransactionProcedure:
			body, _ = proto.Marshal(&v1.GetTransactionResponse{Transaction: stuck})
			_, _ = w.Write(body)
		case api.TransactionServiceGiveUpTransactionProcedure:
			_ = proto.Unmarshal(body, &got)
		}
	}))
	var said bytes.Buffer
	code := run(t.Context(), []string{"transaction", "give-up", "stuck", "--yes", "--server", broker.URL},
		terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: &said})
	broker.Close()
	if code != exit.OK || got.GetId() != "stuck" || got.GetSerial() != 7 {
		t.Errorf("exit %d, request %v", code, &got)
	}
	for _, want := range []string{"in/g", "a range is blocked", "permanently lost"} {
		if !strings.Contains(said.String(), want) {
			t.Errorf("%q is missing in:\n%s", want, &said)
		}
	}
}
