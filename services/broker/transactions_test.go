package broker_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testwait"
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
		t.Fatal(out)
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

func TestGiveUpEndsOnlyTheNamedStuckCommit(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	call := func(method, body string) map[string]any {
		t.Helper()
		status, out := post(t, s, method, body)
		if status != http.StatusOK {
			t.Fatal(method, out)
		}
		return out
	}
	call("AdminService/CreatePolicy", `{"name":"gone"}`)
	call("AdminService/CreateTopic", `{"name":"blocked","policy":"gone"}`)
	call("AdminService/DeletePolicy", `{"name":"gone","force":true}`) // the topic can open no segment
	var caller sync.WaitGroup
	defer caller.Wait()
	caller.Go(func() {
		res, err := http.Post(s.URL()+"/malachi.v1.TransactionService/Transact", "application/json", strings.NewReader(
			`{"producer":"p","sequence":1,"writes":[{"topic":"blocked","records":[{"value":{"text":"tea"}}]}]}`))
		if err != nil || res.Body.Close() != nil || res.StatusCode == http.StatusOK {
			t.Errorf("a transaction that was given up has not failed: %v", err)
		}
	})
	get := func() map[string]any {
		return call("TransactionService/GetTransaction", `{"id":"p"}`)["transaction"].(map[string]any)
	}
	testwait.NoError(t, "the commit is stuck", func() error {
		if got := get(); got["state"] != "COMMITTING" {
			return fmt.Errorf("%v", got)
		}
		return nil
	})
	if _, out := post(
		t,
		s,
		"TransactionService/GiveUpTransaction",
		`{"id":"p","serial":7}`,
	); reason(
		out,
	) != "CONFLICT" {
		t.Errorf("with another serial: %v", out)
	}
	call("TransactionService/GiveUpTransaction", `{"id":"p","serial":0}`)
	if got := get(); got["lastOutcome"] != "GIVEN_UP" {
		t.Error(got)
	}
}
