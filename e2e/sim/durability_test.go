package sim

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// countCopies is an exercise that cuts the power as soon as any client knows of a record. Enough
// disks must have it then, and all replicas after the repair.
func (r *run) countCopies(s step) string {
	if !world.IsExact() {
		return needsExact
	}
	r.heal(nil)
	r.must(r.cluster.AwaitSettled())
	brokers := r.cluster.Running()
	factor := min(number(s[1]), len(brokers))
	needed := map[string]int{"quorum": factor/2 + 1, "all": factor}[s[2]]
	t, remove := r.createOwn(0,
		&v1.PolicySettings{ReplicationFactor: new(int32(factor)), Acks: &s[2], Tiering: new(false)})
	defer remove()
	r.send(t, r.newRecords(t, "k0", 1, model.Native)...)
	for i, n := range r.rng.Perm(len(brokers)) {
		brokers[n].Data.SetDelay(time.Duration(i) * 40 * time.Millisecond)
	}

	record := t.Write("k1", r.newValue(), model.Native)
	request := r.prepareRequest(r.newStranger(), t, []*model.Record{record})
	send := func() { r.must(request()) }
	consumer, err := r.zoneClients[r.pickZone()].Consume(t.Name, client.ConsumeConfig{})
	r.must(err)
	read := func() {
		for got, err := range consumer.Records(r.newContext()) {
			r.must(err)
			if toSeen(got).ID == record.ID {
				return
			}
		}
	}
	var clients sync.WaitGroup
	known := make(chan struct{}, 3)
	for _, work := range []func(){read, send, send} { // one of the writes is a duplicate
		clients.Go(func() {
			work()
			known <- struct{}{}
		})
	}
	<-known
	r.world.PowerLoss(brokers...)
	if n := len(listHolders(brokers, record, "")); n < needed {
		r.violate("durability", "a client knew of record %d when %d disks had it, want %d", record.ID, n, needed)
	}
	r.heal(nil)
	clients.Wait()
	r.roll(step{"", t.Name})
	r.await("the spread of the replicas", func(context.Context) error {
		if n := countZones(r.awaitHolders(record, factor)); n < min(factor, countZones(brokers)) {
			return fmt.Errorf("they are in %d zones", n)
		}
		return nil
	})
	r.consume(t)
	return ""
}

// blockRange is an exercise whose writes span several ranges while the broker of one is down. None
// may succeed before all its records are stored.
func (r *run) blockRange(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(
		number(s[1]),
		&v1.PolicySettings{ReplicationFactor: new(int32(1)), Tiering: new(r.isOneIn(2))},
	)
	defer remove()
	if isElastic(t) {
		r.setRanges(step{"", t.Name, "4"})
	}
	spread := func(prefix string, route model.Route) (all []*model.Record) {
		for range 16 {
			all = append(all, t.Write(fmt.Sprint(prefix, r.rng.IntN(12)), r.newValue(), route))
		}
		return all
	}
	r.sendBy("transact", t, spread("first", model.Native)...)
	earlier := r.prepareRequest(r.newStranger(), t, spread("earlier", model.Native))
	r.must(earlier())
	r.causeEvent(t, "none seal") // the next primary then needs another broker to recognize a retry
	k, sdk := r.newKafkaProducer(), r.newClientOf(adminUser, client.Config{Lanes: 1})
	defer k.Close()
	byKafka := toKafka(t, spread("kafka", model.Murmur2)...)
	request := r.prepareRequest(r.newStranger(), t, spread("http", model.Native))
	bySDK := toNative(spread("sdk", model.Native)...)
	transaction := client.Write{Topic: t.Name, Records: toNative(spread("transact", model.Native)...)}
	brokers := r.cluster.Running()
	r.world.Kill(brokers[r.rng.IntN(len(brokers))])
	var writers sync.WaitGroup
	writers.Go(r.prepareSingleAttempt(t))
	writers.Go(func() { r.must(earlier()) })
	writers.Go(func() { r.must(request()) })
	writers.Go(func() { r.produceAll(k, byKafka) })
	writers.Go(func() { r.must(sdk.Produce(r.newContext(), t.Name, bySDK...)) })
	writers.Go(func() { r.must(sdk.Transact(r.newContext(), transaction)) })
	r.sleepUpTo(failoverTime)
	r.heal(nil)
	r.causeEvent(t, "none seal crash")
	writers.Wait()
	r.must(sdk.Close(r.newContext()))
	r.consume(t)
	return ""
}

// prepareSingleAttempt returns a write to many keys that is not repeated. If the broker refuses it
// without reporting an unknown outcome, it must have stored nothing.
func (r *run) prepareSingleAttempt(t *model.Topic) (send func()) {
	var records []*model.Record
	for i := range 16 {
		records = append(records, t.Stage(fmt.Sprint("once", i), r.newValue(), model.Native))
		t.Send(records[i])
	}
	transport := connecthttp.NewTransport(closing{r.world.HTTPClient()}, r.cluster.Running()[0].URL())
	return func() {
		ctx, cancel := context.WithTimeout(r.t.Context(), 3*time.Second) // it often ends during the fault
		defer cancel()
		_, err := malachiv1connect.NewProduceServiceClient(connect.NewClient(transport)).Produce(ctx,
			&v1.ProduceRequest{Topic: t.Name, Records: toMessages(records...)})
		for _, record := range records {
			if err == nil {
				record.Acknowledge()
			} else if refusal := client.AsError("", err); refusal.Reason != 0 && !refusal.OutcomeUnknown {
				t.Refuse(record)
			}
		}
	}
}

func countZones(brokers []*world.Broker) int {
	zones := map[string]bool{}
	for _, b := range brokers {
		zones[b.Zone] = true
	}
	return len(zones)
}

// listHolders returns the brokers that have a record in a file with a suffix.
func listHolders(brokers []*world.Broker, record *model.Record, suffix string) (holders []*world.Broker) {
	for _, b := range brokers {
		for name, data := range b.Data.Files() {
			if strings.HasSuffix(name, suffix) && bytes.Contains(data, []byte(record.Value)) {
				holders = append(holders, b)
				break
			}
		}
	}
	return holders
}

// awaitHolders waits until some brokers have a record in a sealed segment.
func (r *run) awaitHolders(record *model.Record, n int) (holders []*world.Broker) {
	r.await(fmt.Sprint(n, " replicas of record ", record.ID), func(context.Context) error {
		holders = listHolders(r.cluster.Running(), record, ".seg")
		if len(holders) < n {
			r.world.Sleep(2 * time.Second) // reading the disks is expensive
			return fmt.Errorf("it has %d", len(holders))
		}
		return nil
	})
	return holders
}
