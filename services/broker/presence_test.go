package broker_test

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestBrokersServeDespiteGossipKeyMismatch(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M16")
	keys := []string{keyFile(t, 1), keyFile(t, 1), keyFile(t, 1)}
	cluster := startSecureCluster(t, keys, "")
	brokers := cluster.Brokers
	var clients []*client.Client
	for _, b := range brokers {
		clients = append(clients, cluster.Client(b))
	}
	status := func(i int) *v1.GetClusterStatusResponse {
		res, err := clients[i].Admin().GetClusterStatus(t.Context(), &v1.GetClusterStatusRequest{})
		if err != nil {
			return nil
		}
		return res
	}
	ready := func(b *testcluster.Broker) (int, string) {
		res, err := cluster.ClientConfig.HTTPClient.Get(b.OpsURL() + "/readyz")
		if err != nil {
			return 0, err.Error()
		}
		defer func() { _ = res.Body.Close() }()
		text, err := io.ReadAll(res.Body)
		if err != nil {
			return 0, err.Error()
		}
		return res.StatusCode, string(text)
	}

	odd := -1
	testwait.Until(t, "vnode 0 has a leader", func() bool {
		for _, g := range status(0).GetGroups() {
			if g.GetVnode() == 0 {
				odd = slices.IndexFunc(brokers, func(b *testcluster.Broker) bool { return b.ID == g.GetLeader() })
			}
		}
		return odd >= 0
	})
	wrong := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{2}, 32))
	if err := os.WriteFile(keys[odd], []byte(wrong+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	testwait.Until(t, "gossip has given up on both sides", func() bool {
		for i, b := range brokers {
			for _, o := range status(i).GetBrokers() {
				differ := o.GetId() != b.ID && (i == odd || o.GetId() == brokers[odd].ID)
				if lost := !o.GetAlive() ||
					strings.Contains(strings.Join(o.GetWaits(), ";"), "gossip"); lost != differ {
					return false
				}
			}
		}
		_, text := ready(brokers[odd])
		return strings.Contains(text, "gossip_keys")
	})

	var work sync.WaitGroup
	for i, c := range clients {
		work.Go(func() {
			for n := range 24 {
				name := fmt.Sprintf("t%d-%d", i, n)
				create := &v1.CreateTopicRequest{Name: name, InitialRanges: 1, Nonce: name}
				testcluster.Call(t, c.Admin().CreateTopic, create)
				if err := c.Produce(t.Context(), name, client.Record{Value: []byte("x")}); err != nil {
					t.Errorf("write to %s: %v", name, err)
					return
				}
			}
		})
	}
	work.Wait()
	for i, b := range brokers {
		testwait.NoError(t, "all brokers are online", func() error { // an election can be in progress at any moment
			if code, text := ready(b); code != http.StatusOK {
				return fmt.Errorf("broker %d is not ready: %s", i, text)
			}
			if s := status(i); slices.ContainsFunc(s.GetBrokers(), func(o *v1.Broker) bool { return !o.GetAlive() }) ||
				len(s.GetBrokers()) != 3 {
				return fmt.Errorf("broker %d sees: %v", i, s.GetBrokers())
			}
			return nil
		})
	}
}
