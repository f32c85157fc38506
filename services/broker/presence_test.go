package broker_test

import (
	"bytes"
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
)

func TestBrokersServeDespiteGossipKeyMismatch(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M16")
	files, pool := certificates(t)
	keys := []string{keyFile(t, 1), keyFile(t, 1), keyFile(t, 1)}
	brokers, _ := startSecureCluster(t, files, keys, &logs{})
	hc := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool}}}
	var clients []*client.Client
	for _, b := range brokers {
		api, _ := b.URLs()
		c, err := client.New(client.Config{Servers: []string{api}, HTTPClient: hc, DeliveryTimeout: 20 * time.Second})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = c.Close(t.Context()) }()
		clients = append(clients, c)
	}
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	until := func(ok func() bool) {
		for !ok() { // or the test runs out of time
			<-tick.C
		}
	}
	status := func(i int) *v1.GetClusterStatusResponse {
		res, err := clients[i].Admin().GetClusterStatus(t.Context(), &v1.GetClusterStatusRequest{})
		if err != nil {
			return nil
		}
		return res
	}
	ready := func(b *broker.Broker) (int, string) {
		_, ops := b.URLs()
		res, err := hc.Get(ops + "/readyz")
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
	until(func() bool {
		for _, g := range status(0).GetGroups() {
			if g.GetVnode() == 0 {
				odd = slices.IndexFunc(brokers, func(b *broker.Broker) bool { return b.ID().String() == g.GetLeader() })
			}
		}
		return odd >= 0
	})
	wrong := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{2}, 32))
	if err := os.WriteFile(keys[odd], []byte(wrong+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	until(func() bool { // gossip has given up, on both sides
		for i, b := range brokers {
			for _, o := range status(i).GetBrokers() {
				differ := o.GetId() != b.ID().String() && (i == odd || o.GetId() == brokers[odd].ID().String())
				if lost := !o.GetAlive() ||
					strings.Contains(strings.Join(o.GetWaits(), ";"), "gossip"); lost != differ {
					return false
				}
			}
		}
		_, text := ready(brokers[odd])
		return strings.Contains(text, "gossip_keys")
	})

	var work errgroup.Group
	for i, c := range clients {
		work.Go(func() error {
			for n := range 24 {
				name := fmt.Sprintf("t%d-%d", i, n)
				if err := createInCluster(t.Context(), c, name, 1); err != nil {
					return fmt.Errorf("create %s: %w", name, err)
				}
				if err := c.Produce(t.Context(), name, client.Record{Value: []byte("x")}); err != nil {
					return fmt.Errorf("write to %s: %w", name, err)
				}
			}
			return nil
		})
	}
	if err := work.Wait(); err != nil {
		t.Error(err)
	}
	for i, b := range brokers {
		retryUntilOK(t, func() error { // an election can be in progress at any moment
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
