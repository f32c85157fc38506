package broker_test

import (
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestTransactionsAreMonitoredAndStagingIsNotAUsersTopic(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t, "orders")
	scrape := func() string {
		res, err := http.Get(s.OpsURL() + "/metrics")
		if err != nil {
			t.Fatal(err)
		}
		defer res.Body.Close()
		text, err := io.ReadAll(res.Body)
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	if strings.Contains(scrape(), "malachi_transactions_") {
		t.Error("a cluster without transactions exports their metrics")
	}
	status, out := post(t, s, "TransactionService/Transact",
		`{"writes":[{"topic":"orders","records":[{"value":{"text":"tea"}}]}]}`)
	if status != http.StatusOK {
		t.Fatalf("got %+v, want status OK", out)
	}
	testwait.NoError(t, "the metrics count the transaction and one topic", func() error {
		text := scrape()
		if strings.Contains(text, `".transactions"`) {
			t.Fatal("the staging topic has a series")
		}
		for _, want := range []string{
			`malachi_transactions_ended_total{outcome="committed"} 1`, "malachi_transactions_ids 1", "malachi_topics 1",
		} {
			if !strings.Contains(text, "\n"+want+"\n") {
				return errors.New("no sample " + want)
			}
		}
		return nil
	})
	cluster, err := c.Admin().GetClusterStatus(t.Context(), &v1.GetClusterStatusRequest{IncludeHealth: true})
	if err != nil {
		t.Fatal(err)
	}
	if b := cluster.GetRedundancy().GetBrokers(); len(b) != 1 || b[0].GetStops().GetRanges() > 10 {
		t.Errorf("the unused partitions of the staging topic count as ranges: %v", b)
	}
	_, out = post(t, s, "AdminService/RestoreTopic", `{"as":".transactions"}`)
	if reason(out) != "INVALID_TOPIC_NAME" {
		t.Errorf("a restore as the staging topic: %v", out)
	}
}
