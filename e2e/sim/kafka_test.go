package sim

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// The timestamps with which ListOffsets asks for the ends of a partition.
const earliest, latest = -2, -1

const adminTimeoutMillis = 15_000

// newKafka returns a client that refreshes its metadata often, as the manual advises.
func (r *run) newKafka(options ...kgo.Opt) *kgo.Client {
	k, err := r.cluster.NewKafkaClient(append(options, kgo.MetadataMinAge(time.Second),
		kgo.MetadataMaxAge(10*time.Second), kgo.FetchMaxWait(time.Second), kgo.DisableClientMetrics())...)
	r.must(err)
	return k
}

func (r *run) newKafkaProducer(options ...kgo.Opt) *kgo.Client {
	k := r.newKafka(append([]kgo.Opt{
		kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.UnknownTopicRetries(-1),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProducerBatchMaxBytes(2 * maxRecordBytes),
	}, options...)...)
	// The client fetches its ID under a mutex. A second partition that waited there would stop the
	// clock.
	r.must(r.retry("InitProducerID", kafkaTime, func(ctx context.Context) error {
		_, _, err := k.ProducerID(ctx)
		return err
	}))
	return k
}

func (r *run) sendWithKafka(t *model.Topic, records ...*model.Record) {
	k := r.newKafkaProducer()
	defer k.Close()
	all := toKafka(t, records...)
	r.produceAll(k, all)
	for i := 0; i < len(all) && t.Partitions > 0; i++ {
		r.must(t.CheckPlace(records[i], model.Place{Partition: all[i].Partition, Offset: all[i].Offset}))
	}
}

// produceAll returns when all records are acknowledged.
func (r *run) produceAll(k *kgo.Client, all []*kgo.Record) {
	ctx, cancel := context.WithTimeout(r.t.Context(), deliveryTimeout)
	defer cancel()
	defer context.AfterFunc(ctx, k.Close)() // an idempotent write outlasts its context
	began := time.Now()
	for unsent := all; len(unsent) > 0; k.ForceMetadataRefresh() {
		results := k.ProduceSync(ctx, unsent...)
		unsent = nil
		for _, result := range results {
			// A broker that is cut off reports the number of partitions that it knew (kafka.md).
			if result.Err != nil && strings.Contains(result.Err.Error(), "invalid record partitioning choice") {
				unsent, result.Err = append(unsent, result.Record), nil
			}
			r.must(r.checkTime("a Kafka write to "+result.Record.Topic, began, kafkaTime, result.Err))
		}
		if len(unsent) > 0 {
			r.world.Sleep(time.Second)
		}
	}
}

// beforeKIP890 has the versions in which a producer keeps its epoch between transactions.
func beforeKIP890() *kversion.Versions {
	versions := kversion.Stable()
	for key, last := range map[kmsg.Key]int16{kmsg.Produce: 11, kmsg.TxnOffsetCommit: 4, kmsg.EndTxn: 4} {
		versions.SetMaxKeyVersion(key.Int16(), last)
	}
	return versions
}

// request sends a request until the codes that it returns are final.
func request[R kmsg.Response](r *run, req kmsg.Request, codes func(R) []int16) error {
	versions := beforeKIP890()
	versions.SetMaxKeyVersion(kmsg.OffsetCommit.Int16(), 9) // the last that takes a topic's name
	versions.SetMaxKeyVersion(kmsg.OffsetFetch.Int16(), 7)  // the last for a single group
	return requestWith(r, versions, req, codes)
}

func requestWith[R kmsg.Response](r *run, versions *kversion.Versions, req kmsg.Request, codes func(R) []int16) error {
	// One client makes all attempts, so that it moves on from a seed broker that is down.
	k := r.newKafka(kgo.MaxVersions(versions))
	defer func() { k.Close() }()
	return r.retry(kmsg.NameForKey(req.Key()), kafkaTime, func(ctx context.Context) error {
		res, err := k.Request(ctx, req)
		if err != nil {
			return fmt.Errorf("%w: %w", errNotYet, err)
		}
		for _, code := range codes(res.(R)) {
			err = errors.Join(err, kerr.ErrorForCode(code))
		}
		// franz-go ignores the error code of this response, and would keep the former coordinator.
		if req.Key() == kmsg.OffsetDelete.Int16() && errors.Is(err, kerr.NotCoordinator) {
			k.Close()
			k = r.newKafka(kgo.MaxVersions(versions))
		}
		return err
	})
}

// unless accepts the code that the retry of a successful request gets.
func unless(code int16, accepted *kerr.Error) []int16 {
	if code == accepted.Code {
		return nil
	}
	return []int16{code}
}

func (r *run) listOffsets(t *model.Topic, at int64) []int64 {
	req, offsets := kmsg.NewPtrListOffsetsRequest(), make([]int64, t.Partitions)
	req.Topics = []kmsg.ListOffsetsRequestTopic{{Topic: t.Name}}
	for n := range int32(t.Partitions) {
		req.Topics[0].Partitions = append(req.Topics[0].Partitions,
			kmsg.ListOffsetsRequestTopicPartition{Partition: n, CurrentLeaderEpoch: -1, Timestamp: at})
	}
	r.must(request(r, req, func(res *kmsg.ListOffsetsResponse) (codes []int16) {
		for _, p := range res.Topics[0].Partitions {
			offsets[p.Partition], codes = p.Offset, append(codes, p.ErrorCode)
		}
		return codes
	}))
	return offsets
}

// pollToEnd passes records to receive until the consumer is at the present end of each partition.
func (r *run) pollToEnd(t *model.Topic, k *kgo.Client, limit time.Duration, receive func([]model.Seen)) {
	ends, reached := r.listOffsets(t, latest), r.listOffsets(t, earliest)
	isBehind := func() bool {
		for n, end := range ends {
			if max(reached[n], k.CommittedOffsets()[t.Name][int32(n)].Offset) < end {
				return true
			}
		}
		return false
	}
	for began := time.Now(); isBehind(); {
		poll, cancel := context.WithTimeout(r.t.Context(), 2*time.Second)
		records, err := takeRecords(k.PollFetches(poll))
		r.must(err)
		cancel()
		if len(records) == 0 { // the rest may have expired
			// The time ends here, because listOffsets can wait for a seed broker that is down.
			what := fmt.Sprintf("a Kafka consumer of %s at %v of %v", t.Name, reached, ends)
			late := r.checkTime(what, began, limit, nil)
			for n, start := range r.listOffsets(t, earliest) {
				reached[n] = max(reached[n], start)
			}
			if isBehind() {
				r.must(late)
			}
		}
		for _, record := range records {
			reached[record.Partition] = record.Offset + 1
		}
		receive(fromKafka(records))
	}
}

// takeRecords also returns the errors that a consumer cannot get past. Its offset is out of range
// if its records have expired.
func takeRecords(fetches kgo.Fetches) (_ []*kgo.Record, err error) {
	fetches.EachError(func(topic string, partition int32, cause error) {
		code, coded := errors.AsType[*kerr.Error](cause)
		_, rejoins := errors.AsType[*kgo.ErrGroupSession](cause)
		if coded && !code.Retriable && !rejoins && code != kerr.OffsetOutOfRange {
			err = fmt.Errorf("fetch partition %d of %s: %w", partition, topic, cause)
		}
	})
	return fetches.Records(), err
}

// readWithKafka reads from the start, unless it gets options.
func (r *run) readWithKafka(t *model.Topic, from ...kgo.Opt) model.Read {
	if len(from) == 0 {
		from = append(from, kgo.ConsumeTopics(t.Name))
	}
	if n := r.limits["page-records"]; n > 0 {
		from = append(from, kgo.FetchMaxPartitionBytes(int32(200*n)))
	}
	k, read := r.newKafka(append(from, kgo.KeepControlRecords())...), model.Read{Reader: model.Kafka}
	defer k.Close()
	r.pollToEnd(t, k, kafkaTime, func(seen []model.Seen) { read.Records = append(read.Records, seen...) })
	return read
}

// trimWithKafka deletes all records.
func (r *run) trimWithKafka(t *model.Topic) error {
	topic := kmsg.DeleteRecordsRequestTopic{Topic: t.Name}
	for n, end := range r.listOffsets(t, latest) {
		before := kmsg.DeleteRecordsRequestTopicPartition{Partition: int32(n), Offset: end}
		topic.Partitions = append(topic.Partitions, before)
	}
	req := &kmsg.DeleteRecordsRequest{
		Topics:        []kmsg.DeleteRecordsRequestTopic{topic},
		TimeoutMillis: adminTimeoutMillis,
	}
	return request(r, req, func(res *kmsg.DeleteRecordsResponse) (codes []int16) {
		for _, p := range res.Topics[0].Partitions {
			codes = append(codes, p.ErrorCode)
		}
		return codes
	})
}

func (r *run) deleteWithKafka(name string) error {
	req := &kmsg.DeleteTopicsRequest{
		Topics: []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}, TimeoutMillis: adminTimeoutMillis,
	}
	return request(r, req, func(res *kmsg.DeleteTopicsResponse) []int16 {
		return unless(res.Topics[0].ErrorCode, kerr.UnknownTopicOrPartition)
	})
}

func (r *run) createWithKafka(name string) {
	req := &kmsg.CreateTopicsRequest{
		Topics:        []kmsg.CreateTopicsRequestTopic{{Topic: name, NumPartitions: 2, ReplicationFactor: -1}},
		TimeoutMillis: adminTimeoutMillis,
	}
	r.must(request(r, req, func(res *kmsg.CreateTopicsResponse) []int16 {
		return unless(res.Topics[0].ErrorCode, kerr.TopicAlreadyExists)
	}))
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: name, Partitioner: new("xxhash")}) // see create
	r.model.Create(model.Topic{Name: name, Policy: "default", Partitions: 2})
}

func (r *run) addPartitionsWithKafka(name string, n int32) {
	req := &kmsg.CreatePartitionsRequest{
		Topics: []kmsg.CreatePartitionsRequestTopic{{Topic: name, Count: n}}, TimeoutMillis: adminTimeoutMillis,
	}
	r.must(request(r, req, func(res *kmsg.CreatePartitionsResponse) []int16 {
		return unless(res.Topics[0].ErrorCode, kerr.InvalidPartitions)
	}))
}

func (r *run) overrideWithKafka(topic, name, value string) error {
	config := kmsg.IncrementalAlterConfigsRequestResourceConfig{Name: name, Value: &value}
	if value == "inherit" {
		config.Op, config.Value = kmsg.IncrementalAlterConfigOpDelete, nil
	}
	req := &kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{config},
	}}}
	return request(r, req, func(res *kmsg.IncrementalAlterConfigsResponse) []int16 {
		return []int16{res.Resources[0].ErrorCode}
	})
}

// replaceWithKafka is overrideWithKafka by AlterConfigs, which must repeat the other settings.
func (r *run) replaceWithKafka(topic, name, value string) error {
	all := kmsg.AlterConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: topic}
	for own, text := range call(r, r.admin.DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic().GetOverrides() {
		if own != name {
			all.Configs = append(all.Configs, kmsg.AlterConfigsRequestResourceConfig{Name: own, Value: &text})
		}
	}
	if value != "inherit" {
		all.Configs = append(all.Configs, kmsg.AlterConfigsRequestResourceConfig{Name: name, Value: &value})
	}
	req := &kmsg.AlterConfigsRequest{Resources: []kmsg.AlterConfigsRequestResource{all}}
	return request(r, req, func(res *kmsg.AlterConfigsResponse) []int16 { return []int16{res.Resources[0].ErrorCode} })
}
