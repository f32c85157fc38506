package scenarios

import (
	"context"
	"encoding/binary"
	"hash/crc32"
	"io"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/sim/memnet"
)

const fakePort = 9092

// unstorable is a timestamp that gives its record a header key that is not UTF-8.
const unstorable = 999

// fakeKafka is a source for the responses that a Malachi cluster cannot be made to give. It has one
// topic, in which broker i leads partition i, and all partitions have the same records.
type fakeKafka struct {
	host       *memnet.Host
	partitions int32

	mu    sync.Mutex
	state fakeState
}

type fakeState struct {
	clusterID string
	topicID   [16]byte
	settings  map[string]string
	start     int64
	// millis has the timestamp of each record, by offset.
	millis []int64
	// offsets has the commits in partition 0, by group.
	offsets map[string]int64
	// intercept may delay or change each response. It runs without the mutex.
	intercept func(kmsg.Request, kmsg.Response)
}

// simulateFakeSource runs a test with a fake that has three records, and a standby without a
// mirror.
func simulateFakeSource(t *testing.T, partitions int32, test func(*fakeKafka, *standby)) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		k := &fakeKafka{host: f.Net.AddHost("kafka"), partitions: partitions, state: fakeState{
			clusterID: "kafka", topicID: [16]byte{1}, millis: []int64{1, 2, 3}, offsets: map[string]int64{},
			settings: map[string]string{"cleanup.policy": "delete"},
		}}
		var running sync.WaitGroup
		defer running.Wait()
		ctx, cancel := context.WithCancel(f.ctx)
		defer cancel()
		process := k.host.StartProcess()
		for node := range partitions {
			listener, err := process.Listen(ctx, k.host.Addr(uint16(fakePort+node)))
			f.must(err)
			context.AfterFunc(ctx, func() { _ = listener.Close() })
			running.Go(func() {
				for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
					context.AfterFunc(ctx, func() { _ = conn.Close() })
					running.Go(func() { k.serve(f.t, conn) })
				}
			})
		}
		path := filepath.Join(f.t.TempDir(), "kafka.properties")
		f.must(os.WriteFile(path, []byte("bootstrap.servers="+k.host.Addr(fakePort)), 0o600))
		test(k, &standby{fixture: f, from: " --from " + path, properties: path})
	})
}

func (k *fakeKafka) change(edit func(*fakeState)) {
	k.mu.Lock()
	defer k.mu.Unlock()
	edit(&k.state)
}

func (k *fakeKafka) intercept(hook func(kmsg.Request, kmsg.Response)) {
	k.change(func(s *fakeState) { s.intercept = hook })
}

// serve returns when the connection ends.
func (k *fakeKafka) serve(t *testing.T, conn net.Conn) {
	defer conn.Close()
	for {
		var size [4]byte
		if _, err := io.ReadFull(conn, size[:]); err != nil {
			return
		}
		in := kbin.Reader{Src: make([]byte, binary.BigEndian.Uint32(size[:]))}
		if _, err := io.ReadFull(conn, in.Src); err != nil {
			return
		}
		req := kmsg.RequestForKey(in.Int16())
		req.SetVersion(in.Int16())
		out := kbin.AppendInt32(make([]byte, 4), in.Int32()) // the correlation ID
		in.NullableString()                                  // the client ID
		if req.IsFlexible() {
			kmsg.SkipTags(&in)
		}
		if err := req.ReadFrom(in.Src); err != nil {
			t.Error(err)
			return
		}
		if req.IsFlexible() && req.Key() != kmsg.ApiVersions.Int16() {
			out = append(out, 0) // no tags
		}
		out = k.respond(req).AppendTo(out)
		binary.BigEndian.PutUint32(out, uint32(len(out)-4))
		if _, err := conn.Write(out); err != nil {
			return
		}
	}
}

func (k *fakeKafka) respond(req kmsg.Request) kmsg.Response {
	res := req.ResponseKind()
	var hook func(kmsg.Request, kmsg.Response)
	k.change(func(s *fakeState) {
		hook = s.intercept
		switch res := res.(type) {
		case *kmsg.ApiVersionsResponse:
			for key, version := range map[kmsg.Key]int16{
				kmsg.ApiVersions: req.GetVersion(), kmsg.Metadata: 12, kmsg.DescribeConfigs: 4, kmsg.ListOffsets: 7,
				kmsg.Fetch: 12, kmsg.ListGroups: 4, kmsg.FindCoordinator: 3, kmsg.OffsetFetch: 8,
				kmsg.DescribeCluster: 0,
			} {
				res.ApiKeys = append(res.ApiKeys,
					kmsg.ApiVersionsResponseApiKey{ApiKey: key.Int16(), MaxVersion: version})
			}
		case *kmsg.MetadataResponse:
			k.describe(s, res)
		case *kmsg.DescribeClusterResponse:
			res.ClusterAuthorizedOperations = 1 << kmsg.ACLOperationDescribe
		case *kmsg.DescribeConfigsResponse:
			found := kmsg.DescribeConfigsResponseResource{ResourceName: topic}
			for name, value := range s.settings {
				found.Configs = append(found.Configs,
					kmsg.DescribeConfigsResponseResourceConfig{Name: name, Value: &value})
			}
			res.Resources = append(res.Resources, found)
		case *kmsg.ListOffsetsResponse:
			s.listOffsets(req.(*kmsg.ListOffsetsRequest), res)
		case *kmsg.FetchResponse:
			s.fetch(req.(*kmsg.FetchRequest), res)
		case *kmsg.ListGroupsResponse:
			for name := range s.offsets {
				res.Groups = append(res.Groups, kmsg.ListGroupsResponseGroup{Group: name, GroupState: "Empty"})
			}
		case *kmsg.FindCoordinatorResponse:
			res.Host, res.Port = k.findAddress(), fakePort
		case *kmsg.OffsetFetchResponse:
			s.fetchOffsets(req.(*kmsg.OffsetFetchRequest), res)
		}
	})
	if hook != nil {
		hook(req, res)
	}
	return res
}

func (k *fakeKafka) findAddress() string {
	return netip.MustParseAddrPort(k.host.Addr(fakePort)).Addr().String()
}

func (k *fakeKafka) describe(s *fakeState, res *kmsg.MetadataResponse) {
	described := kmsg.MetadataResponseTopic{Topic: new(topic), TopicID: s.topicID}
	for node := range k.partitions {
		res.Brokers = append(res.Brokers,
			kmsg.MetadataResponseBroker{NodeID: node, Host: k.findAddress(), Port: fakePort + node})
		described.Partitions = append(described.Partitions,
			kmsg.MetadataResponseTopicPartition{Partition: node, Leader: node})
	}
	res.ClusterID, res.Topics = new(s.clusterID), []kmsg.MetadataResponseTopic{described}
}

func (s *fakeState) listOffsets(req *kmsg.ListOffsetsRequest, res *kmsg.ListOffsetsResponse) {
	asked := req.Topics[0].Partitions[0]
	found := kmsg.ListOffsetsResponseTopicPartition{Partition: asked.Partition, Offset: int64(len(s.millis))}
	if asked.Timestamp == earliest {
		found.Offset = s.start
	}
	res.Topics = []kmsg.ListOffsetsResponseTopic{
		{Topic: topic, Partitions: []kmsg.ListOffsetsResponseTopicPartition{found}},
	}
}

// fetch returns one record at a time, and does not wait.
func (s *fakeState) fetch(req *kmsg.FetchRequest, res *kmsg.FetchResponse) {
	asked, end := req.Topics[0].Partitions[0], int64(len(s.millis))
	page := kmsg.FetchResponseTopicPartition{
		Partition: asked.Partition, LogStartOffset: s.start, LastStableOffset: end, HighWatermark: end,
	}
	if at := asked.FetchOffset; s.start <= at && at < end {
		page.RecordBatches = buildKafkaBatch(at, s.millis[at])
	}
	res.Topics = []kmsg.FetchResponseTopic{{Topic: topic, Partitions: []kmsg.FetchResponseTopicPartition{page}}}
}

func buildKafkaBatch(offset, millis int64) []byte {
	// The positions of the length and the checksum, which each cover all bytes after them.
	const length, checksum = 8, 17
	record := kbin.AppendVarintBytes([]byte{0, 0, 0}, []byte("key"))
	record = append(kbin.AppendVarintBytes(record, []byte("value")), 0) // no headers
	if millis == unstorable {
		record = kbin.AppendVarint(record[:len(record)-1], 1)
		record = kbin.AppendVarintBytes(kbin.AppendVarintString(record, "\xff"), nil)
	}
	b := (&kmsg.RecordBatch{
		FirstOffset: offset, Magic: 2, FirstTimestamp: millis, MaxTimestamp: millis, ProducerID: -1, NumRecords: 1,
		Records: kbin.AppendVarintBytes(nil, record),
	}).AppendTo(nil)
	binary.BigEndian.PutUint32(b[length:], uint32(len(b)-length-4))
	binary.BigEndian.PutUint32(b[checksum:], crc32.Checksum(b[checksum+4:], crc32.MakeTable(crc32.Castagnoli)))
	return b
}

func (s *fakeState) fetchOffsets(req *kmsg.OffsetFetchRequest, res *kmsg.OffsetFetchResponse) {
	for _, g := range req.Groups {
		offset, exists := s.offsets[g.Group]
		if !exists {
			offset = -1
		}
		res.Groups = append(res.Groups, kmsg.OffsetFetchResponseGroup{
			Group: g.Group, Topics: []kmsg.OffsetFetchResponseGroupTopic{
				{Topic: topic, Partitions: []kmsg.OffsetFetchResponseGroupTopicPartition{{Offset: offset}}},
			},
		})
	}
}
