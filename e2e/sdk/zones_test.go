package sdk

import (
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testwait"
)

// readCrossings returns the bytes that have crossed zones by purpose, and as "all fetch" those
// fetched in any zone.
func readCrossings(t *testing.T, c *testcluster.Cluster) map[string]float64 {
	t.Helper()
	series := regexp.MustCompile(`malachi_network_bytes_total{from_zone="(.*)",purpose="(.*)",to_zone="(.*)"} (.*)`)
	sums := map[string]float64{}
	for _, b := range c.Brokers {
		text := testwait.Value(t, "the metrics", func() ([]byte, error) {
			res, err := http.Get(b.OpsURL() + "/metrics")
			if err != nil {
				return nil, err
			}
			defer func() { _ = res.Body.Close() }()
			return io.ReadAll(res.Body)
		})
		for _, m := range series.FindAllStringSubmatch(string(text), -1) {
			n, err := strconv.ParseFloat(m[4], 64)
			if err != nil {
				t.Fatal(err)
			}
			if m[1] != m[3] {
				sums[m[2]] += n
			}
			if m[2] == "fetch" {
				sums["all fetch"] += n
			}
		}
	}
	return sums
}

func TestOnlyReplicationCrossesZones(t *testing.T) {
	zones := []string{"a", "b", "c"}
	for _, brokers := range []int{3, 6} {
		t.Run(fmt.Sprint(brokers, " brokers"), func(t *testing.T) {
			if brokers > 3 && testing.Short() {
				t.Skip("long")
			}
			c := testcluster.New(t, 3)
			for len(c.Brokers) < brokers {
				c.Add(c.Brokers[:3]...)
			}
			for i, b := range c.Brokers {
				b.Attributes = map[string]string{"zone": zones[i%3]}
			}
			c.Start()
			t.Cleanup(http.DefaultClient.CloseIdleConnections)
			// On a busy machine, a read may fall back to the primary and a batch may be resent. One
			// undisturbed round shows where the bytes go otherwise.
			var topic string
			testwait.NoError(t, "a round with local reads", func() error {
				topic = rand.Text()
				got := measureCrossings(t, c, topic, zones)
				t.Logf("bytes between zones per stored byte: %v", got)
				if got["replicate"] < 1.95 || got["replicate"] > 2.1 || got["read"]+got["fetch"] > 0.02 ||
					got["produce"]+got["forward"] > 0.3 || got["all fetch"] < 2.9 {
					return fmt.Errorf("bytes between zones per stored byte: %v", got)
				}
				return nil
			})
			checkPlainRecordsStayLocal(t, c, topic)
			checkIngestionAndReadLastStayLocal(t, c, topic)
		})
	}
}

// measureCrossings runs a keyless producer and then a group in each zone, all of which know only
// the first broker. It returns readCrossings per stored byte.
func measureCrossings(t *testing.T, c *testcluster.Cluster, topic string, zones []string) map[string]float64 {
	t.Helper()
	const perZone, size, keys = 16, 64 << 10, 256
	plain := c.Client()
	testcluster.Call(t, plain.Admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, InitialRanges: 16})
	var openers []client.Record // give every range a primary
	for i := range keys {
		openers = append(openers, client.Record{Key: fmt.Append(nil, i)})
	}
	if err := plain.Produce(t.Context(), topic, openers...); err != nil {
		t.Fatal(err)
	}
	open := func(zone string) *client.Client {
		return testcluster.OpenClient(t, client.Config{Servers: c.URLs()[:1], Zone: zone, Compression: "none"})
	}
	before := readCrossings(t, c)
	for _, zone := range zones {
		producer := open(zone)
		for range perZone {
			if err := producer.Produce(t.Context(), topic, client.Record{Value: make([]byte, size)}); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, zone := range zones {
		member, err := open(zone).ConsumeGroup(topic, zone, client.GroupConfig{ExitAtEnd: true})
		if err != nil {
			t.Fatal(err)
		}
		n := 0
		for _, err := range member.Records(t.Context()) {
			if n++; err != nil {
				t.Fatal(err)
			}
		}
		if err := member.Leave(t.Context()); err != nil || n != keys+perZone*len(zones) {
			t.Fatalf("the group in zone %s read %d records: %v", zone, n, err)
		}
	}
	got := readCrossings(t, c)
	for purpose := range got {
		got[purpose] = (got[purpose] - before[purpose]) / float64(perZone*size*len(zones))
	}
	return got
}

// checkPlainRecordsStayLocal produces as HTTP clients do, without and with next_sequence.
func checkPlainRecordsStayLocal(t *testing.T, c *testcluster.Cluster, topic string) {
	t.Helper()
	const perZone, size = 16, 1 << 10
	for _, idempotent := range []bool{false, true} {
		testwait.NoError(t, "plain records stay in their zone", func() error {
			before := readCrossings(t, c)["forward"]
			for _, b := range c.Brokers[:3] {
				api := malachiv1connect.NewProduceServiceClient(
					connect.NewClient(connecthttp.NewTransport(http.DefaultClient, b.URL())))
				req := &v1.ProduceRequest{Topic: topic, Records: []*v1.Record{{
					Value: &v1.Payload{Form: &v1.Payload_Data{Data: make([]byte, size)}},
				}}}
				if rand.Read(req.Records[0].GetValue().GetData()); idempotent {
					req.Producer, req.Sequence = rand.Text(), 1
				}
				for range perZone {
					ctx, info := connect.NewClientContext(t.Context())
					info.RequestHeader().Set("Malachi-Zone", "auto")
					res, err := api.Produce(ctx, req)
					if err != nil {
						return err
					}
					req.Sequence = res.GetResults()[0].GetNextSequence()
				}
			}
			if share := (readCrossings(t, c)["forward"] - before) / (3 * perZone * size); share > 0.4 {
				return fmt.Errorf("idempotent %v: %.2f of the bytes were forwarded to another zone", idempotent, share)
			}
			return nil
		})
	}
}

func checkIngestionAndReadLastStayLocal(t *testing.T, c *testcluster.Cluster, topic string) {
	t.Helper()
	const calls, size = 48, 1 << 10
	var line strings.Builder
	for line.Len() < size {
		line.WriteString(rand.Text())
	}
	for _, call := range []struct{ purpose, path, body string }{
		{"forward", "/v1/topics/" + topic + "/records", fmt.Sprintf(`{"line":%q}`, line.String())},
		{"read", malachiv1connect.FetchServiceReadLastProcedure, fmt.Sprintf(`{"topic":%q,"count":1}`, topic)},
	} {
		testwait.NoError(t, call.path+" stays in its zone", func() error {
			before := readCrossings(t, c)[call.purpose]
			for i := range calls {
				req, err := http.NewRequest(http.MethodPost, c.URLs()[i%3]+call.path, strings.NewReader(call.body))
				if err != nil {
					return err
				}
				req.Header = http.Header{"Content-Type": {"application/json"}, "Malachi-Zone": {"auto"}}
				res, err := http.DefaultClient.Do(req)
				if err != nil {
					return err
				}
				if _ = res.Body.Close(); res.StatusCode != http.StatusOK {
					return fmt.Errorf("status %s", res.Status)
				}
			}
			if share := (readCrossings(t, c)[call.purpose] - before) / (calls * size); share > 0.3 {
				return fmt.Errorf("%.2f of the bytes crossed zones", share)
			}
			return nil
		})
	}
}
