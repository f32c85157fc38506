package scenarios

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
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// readCrossings returns the bytes that have crossed zones by purpose, and as "all fetch" those
// fetched in any zone.
func (f *fixture) readCrossings() map[string]float64 {
	f.t.Helper()
	series := regexp.MustCompile(`malachi_network_bytes_total{from_zone="(.*)",purpose="(.*)",to_zone="(.*)"} (.*)`)
	sums := map[string]float64{}
	for _, b := range f.Brokers() {
		res, err := f.http.Get("http://" + b.Config.Ops + "/metrics")
		f.must(err)
		metrics, err := io.ReadAll(res.Body)
		res.Body.Close()
		f.must(err)
		for _, m := range series.FindAllStringSubmatch(string(metrics), -1) {
			n, err := strconv.ParseFloat(m[4], 64)
			f.must(err)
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
	for _, brokers := range []int{3, 6} {
		t.Run(fmt.Sprint("brokers=", brokers), func(t *testing.T) {
			if brokers > 3 {
				skipIfShort(t)
			}
			simulate(t, setup{brokers: brokers, zones: []string{"a", "b", "c"}}, func(f *fixture) {
				got := f.measureCrossings()
				if got["replicate"] < 1.95 || got["replicate"] > 2.1 || got["read"]+got["fetch"] > 0.02 ||
					got["produce"]+got["forward"] > 0.3 || got["all fetch"] < 2.9 {
					f.t.Errorf("bytes between zones per stored byte: %v", got)
				}
				f.checkPlainRecordsStayLocal()
				f.checkIngestionAndReadLastStayLocal()
			})
		})
	}
}

// measureCrossings runs a keyless producer and then a group in each zone, all of which know only
// the first broker. It returns readCrossings per stored byte.
func (f *fixture) measureCrossings() map[string]float64 {
	const perZone, size, keys = 16, 64 << 10, 256
	f.createTopic(topic, 16, "")
	var openers []client.Record // give every range a primary
	for i := range keys {
		openers = append(openers, client.Record{Key: fmt.Append(nil, i)})
	}
	f.must(f.Client.Produce(f.ctx, topic, openers...))
	open := func(zone string) *client.Client {
		sdk, err := f.NewClient(client.Config{Servers: []string{f.Brokers()[0].URL()}, Zone: zone, Compression: "none"})
		f.must(err)
		return sdk
	}
	before := f.readCrossings()
	for _, b := range f.Brokers()[:3] {
		producer := open(b.Zone)
		for range perZone {
			f.must(producer.Produce(f.ctx, topic, client.Record{Value: make([]byte, size)}))
		}
	}
	for _, b := range f.Brokers()[:3] {
		if n := f.countInGroup(open(b.Zone), topic, b.Zone); n != keys+3*perZone {
			f.t.Fatalf("the group in zone %s read %d records", b.Zone, n)
		}
	}
	got := f.readCrossings()
	for purpose := range got {
		got[purpose] = (got[purpose] - before[purpose]) / (3 * perZone * size)
	}
	return got
}

// checkPlainRecordsStayLocal produces as HTTP clients do, without and with next_sequence.
func (f *fixture) checkPlainRecordsStayLocal() {
	const perZone, size = 16, 1 << 10
	for _, idempotent := range []bool{false, true} {
		before := f.readCrossings()["forward"]
		for _, b := range f.Brokers()[:3] {
			api := malachiv1connect.NewProduceServiceClient(f.connectTo(b))
			req := &v1.ProduceRequest{Topic: topic, Records: []*v1.Record{{
				Value: &v1.Payload{Form: &v1.Payload_Data{Data: make([]byte, size)}},
			}}}
			rand.Read(req.Records[0].GetValue().GetData())
			if idempotent {
				req.Producer, req.Sequence = rand.Text(), 1
			}
			for range perZone {
				ctx, info := connect.NewClientContext(f.ctx)
				info.RequestHeader().Set("Malachi-Zone", "auto")
				res, err := api.Produce(ctx, req)
				f.must(err)
				req.Sequence = res.GetResults()[0].GetNextSequence()
			}
		}
		if share := (f.readCrossings()["forward"] - before) / (3 * perZone * size); share > 0.4 {
			f.t.Errorf("idempotent %v: %.2f of the bytes were forwarded to another zone", idempotent, share)
		}
	}
}

func (f *fixture) checkIngestionAndReadLastStayLocal() {
	const calls, size = 48, 1 << 10
	var line strings.Builder
	for line.Len() < size {
		line.WriteString(rand.Text())
	}
	for _, c := range []struct{ purpose, path, body string }{
		{"forward", "/v1/topics/" + topic + "/records", fmt.Sprintf(`{"line":%q}`, line.String())},
		{"read", malachiv1connect.FetchServiceReadLastProcedure, fmt.Sprintf(`{"topic":%q,"count":1}`, topic)},
	} {
		before := f.readCrossings()[c.purpose]
		for i := range calls {
			req, err := http.NewRequest(http.MethodPost, f.Brokers()[i%3].URL()+c.path, strings.NewReader(c.body))
			f.must(err)
			req.Header = http.Header{"Content-Type": {"application/json"}, "Malachi-Zone": {"auto"}}
			res, err := f.http.Do(req)
			f.must(err)
			res.Body.Close()
			if res.StatusCode != http.StatusOK {
				f.t.Fatalf("%s: status %s", c.path, res.Status)
			}
		}
		if share := (f.readCrossings()[c.purpose] - before) / (calls * size); share > 0.3 {
			f.t.Errorf("%s: %.2f of the bytes crossed zones", c.path, share)
		}
	}
}

func TestKafkaConsumersReadInTheirOwnZone(t *testing.T) {
	for _, brokers := range []int{3, 6} {
		t.Run(fmt.Sprint("brokers=", brokers), func(t *testing.T) {
			if brokers > 3 {
				skipIfShort(t)
			}
			simulate(t, setup{brokers: brokers, zones: []string{"a", "b", "c"}}, (*fixture).checkKafkaCrossings)
		})
	}
}

// checkKafkaCrossings runs a group in each zone, over sealed and open segments.
func (f *fixture) checkKafkaCrossings() {
	const partitions, count, size = 6, 24, 64 << 10
	f.newTeam(partitions)
	var sent []*kgo.Record
	for i := range int32(count) {
		r := &kgo.Record{Partition: i % partitions, Value: make([]byte, size)}
		rand.Read(r.Value)
		if i == count/2 {
			f.roll()
		}
		sent = append(sent, f.sendWithKafka([]*kgo.Record{r})...)
	}
	before := f.readCrossings()
	for _, b := range f.Brokers()[:3] {
		k := f.newKafka(kgo.Rack(b.Zone), kgo.ConsumerGroup(b.Zone), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit(),
			kgo.Balancers(kgo.RoundRobinBalancer()))
		f.requireSameRecords(f.poll(k, count), sent)
		k.Close()
	}
	got := f.readCrossings()
	share := (got["read"] + got["fetch"] - before["read"] - before["fetch"]) / (3 * count * size)
	f.t.Logf("%.4f bytes crossed zones per byte read", share)
	if share > 0.02 || got["all fetch"] < 3*count*size {
		f.t.Errorf("bytes between zones: %v, and before the consumers %v", got, before)
	}
}
