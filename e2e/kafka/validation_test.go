package kafka

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// refuseKeys makes every record with a key and a value invalid.
func (c *cluster) refuseKeys(topic string) {
	testcluster.Call(c.t, c.native.Admin().UpdateTopic, &v1.UpdateTopicRequest{
		Name: topic, Overrides: map[string]string{"confluent.key.schema.validation": "true"},
	})
	for i := range c.Brokers { // a lookup of an offset brings the broker's cache up to date
		c.dial(i).call(&kmsg.ListOffsetsRequest{Version: 5, Topics: []kmsg.ListOffsetsRequestTopic{{Topic: topic}}})
	}
}

func TestValidationPassesOnlyStoredRetries(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 3), "elastic")
	c.createPartitioned("partitioned", 3)
	testcluster.Call(t, c.native.Admin().UpdateTopic,
		&v1.UpdateTopicRequest{Name: "partitioned", Partitioner: new("murmur2")})
	const n = 20
	var records []kmsg.Record
	var texts []string
	for i := range n {
		records = append(records, kmsg.Record{Key: fmt.Append(nil, "kafka", i), Value: []byte("v")})
		texts = append(texts, fmt.Sprintf(`{"key":{"text":"%d"},"value":{"text":"v"}}`, i))
	}
	for _, topic := range []string{"elastic", "partitioned"} {
		post := func(broker, sequence int) int {
			body := fmt.Sprintf(`{"topic":%q,"producer":"a-producer-with-a-name","sequence":%d,"records":[%s]}`,
				topic, sequence, strings.Join(texts, ","))
			req, err := http.NewRequestWithContext(t.Context(), http.MethodPost,
				c.Brokers[broker].URL()+"/malachi.v1.ProduceService/Produce", strings.NewReader(body))
			check(t, err)
			req.Header.Set("Content-Type", "application/json")
			res, err := http.DefaultClient.Do(req)
			check(t, err)
			defer res.Body.Close()
			return res.StatusCode
		}
		testwait.Until(t, "both writes are stored", func() bool {
			return post(0, 1) == http.StatusOK && c.dial(0).produce(request(topic, 0, 0, records...)) == nil
		})
		c.refuseKeys(topic)
		for i := range c.Brokers {
			if fresh, retry := post(i, 2), post(i, 1); fresh != http.StatusBadRequest || retry != http.StatusOK {
				t.Errorf("%s: a new request has the status %d, and a retry %d", topic, fresh, retry)
			}
			wantError(t, c.dial(i).produce(request(topic, 0, n, records...)), kerr.InvalidRecord)
			check(t, c.dial(i).produce(request(topic, 0, 0, records...)))
		}
		c.wantCount(topic, 2*n)
	}
}

func TestValidationPassesTheRetryOfAStagedBatch(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1))
	c.createPartitioned("t", 1)
	p := c.connectTransactor("x")
	p.begin(numbered("t", 0))
	producer, epoch := p.identify()
	stage := func(sequence int32) error {
		const transactional = 0x10
		req := requestWith("t", kmsg.RecordBatch{
			Attributes: transactional, ProducerID: producer, ProducerEpoch: epoch, FirstSequence: sequence,
		}, kmsg.Record{Key: []byte("k"), Value: []byte("v")})
		req.TransactionID = new("x")
		return c.dial(0).produce(req)
	}
	check(t, stage(1))
	c.refuseKeys("t")
	check(t, stage(1))
	wantError(t, stage(2), kerr.InvalidRecord)
	check(t, p.end(kgo.TryCommit))
	c.wantCount("t", 2)
}

// Full batches are pipelined.
func TestInvalidRecordsLeaveTheOthersInOrder(t *testing.T) {
	t.Parallel()
	c := start(t, testcluster.New(t, 1), "t")
	c.refuseKeys("t")
	sdk, err := client.New(client.Config{
		Servers: []string{c.Brokers[0].URL()}, Lanes: 1, MaxBatchRecords: 10, Linger: time.Minute,
	})
	check(t, err)
	var want, got []string
	for i := range 500 {
		isValid := i%100 < 80 || i%3 == 0
		r := client.Record{Key: []byte("k"), Tombstone: isValid, Headers: []client.Header{{Key: fmt.Sprint(i)}}}
		if isValid {
			want = append(want, fmt.Sprint(i))
		}
		check(t, sdk.ProduceAsync(t.Context(), "t", r, func(r client.Result) {
			if (r.Err == nil) != isValid || errors.Is(r.Err, client.ErrOutcomeUnknown) {
				t.Errorf("record %d: %v", i, r.Err)
			}
		}))
	}
	check(t, sdk.Close(t.Context()))
	for _, r := range c.read("t") {
		got = append(got, r.Headers[0].Key)
	}
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("stored %v, want %v", got, want)
	}
}
