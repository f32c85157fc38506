package soak

import (
	"flag"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

var duration = flag.Duration("soak.duration", 0, "run the soak for this long")

const (
	sampleInterval = 5 * time.Second
	mib            = 1 << 20
	coursePoints   = 15 // printed for each series
	// minJudged lets the caches fill in the first third, and gives each third several rounds of
	// retention.
	minJudged = 10 * time.Minute
)

// soak is one run. Only the test's goroutine uses series.
type soak struct {
	*testcluster.Cluster
	t      *testing.T
	client *client.Client
	series map[string]series
	// isComplete is set if the load ran to the end.
	isComplete bool
}

type series struct {
	allowed Tolerance
	samples []float64
}

func TestSoak(t *testing.T) {
	if *duration == 0 {
		t.Skip("run make soak")
	}
	s := start(t)
	load := s.startLoad()
	defer s.report() // also after a fatal error
	tick := time.NewTicker(sampleInterval)
	defer tick.Stop()
	for third := 1; third <= 3 && !load.failed.Load(); third++ {
		for end := time.Now().Add(*duration / 3); time.Now().Before(end) && !load.failed.Load(); {
			<-tick.C
			s.sampleCluster()
			s.add("write p99, ms", load.writes.takeP99(), Tolerance{0.5, 10})
			s.add("delivery p99, ms", load.deliveries.takeP99(), Tolerance{0.5, 10})
		}
		s.saveProfiles(third)
	}
	load.finish()
	s.isComplete = !load.failed.Load()
}

// report prints every series, and judges those of a complete run.
func (s *soak) report() {
	isJudged := s.isComplete && *duration >= minJudged
	s.t.Logf("%-30s %12s %12s  %s", "median", "second third", "last third", "course of the run")
	for _, name := range slices.Sorted(maps.Keys(s.series)) {
		one := s.series[name]
		var course []float64
		for part := range slices.Chunk(one.samples, (len(one.samples)+coursePoints-1)/coursePoints) {
			course = append(course, findQuantile(part, 0.5))
		}
		middle, last, err := Judge(one.samples, one.allowed)
		s.t.Logf("%-30s %12.1f %12.1f  %.1f", name, middle, last, course)
		if err != nil && isJudged {
			s.t.Errorf("%s: got %v, want no error", name, err)
		}
	}
	if !isJudged {
		s.t.Skipf("NO VERDICT ON GROWTH: that needs a complete run of at least %v", minJudged)
	}
}

func (s *soak) saveProfiles(third int) {
	for _, b := range s.Brokers {
		for _, kind := range []string{"heap", "goroutine"} {
			path := filepath.Join(s.t.ArtifactDir(), fmt.Sprintf("broker%d-third%d.%s", b.Number, third, kind))
			if err := os.WriteFile(path, []byte(s.readPage(b, "/debug/pprof/"+kind)), 0o600); err != nil {
				s.t.Error(err)
			}
		}
	}
}

// start returns a cluster in which everything that is bounded reaches its bound early.
func start(t *testing.T) *soak {
	// The cache of metadata pages would otherwise fill for six hours, and look like a leak.
	t.Setenv(sizes.Variable, "fold.cached-entries=2048")
	minio := objecttest.StartMinIO(t)
	minio.Environment(t)
	bucket := minio.BucketURL(t)
	s := &soak{Cluster: testcluster.NewProcesses(t, 3, testhost.Binary(t)), t: t, series: map[string]series{}}
	retention := min(max(*duration/15, 20*time.Second), 3*time.Minute)
	for _, b := range s.Brokers {
		b.Bucket = bucket
		b.Kafka = testport.Reserve(t, 1)[0]
		b.Memory = 512 * mib
		b.Vnodes = 1 // so that its Raft log is compacted several times
		b.DeleteGrace = retention / 4
		b.FoldAfter = retention / 3
		b.FoldSegments = 4
	}
	s.ForbidErrors()
	s.Start()
	s.client = s.Client()
	maxAge := func(d time.Duration) *v1.MaxAge { return &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(d)}} }
	testcluster.Call(t, s.client.Admin().CreatePolicy, &v1.CreatePolicyRequest{
		Name: "short", Nonce: "short", Settings: &v1.PolicySettings{
			SegmentMaxBytes: new(uint64(2 * mib)), SegmentMaxAge: durationpb.New(5 * time.Second),
			RetentionMaxAge: maxAge(retention), LocalRetentionMaxAge: maxAge(retention / 4), KeyIndex: new(true),
		},
	})
	for _, topic := range []*v1.CreateTopicRequest{
		{Name: nativeTopic, InitialRanges: 8}, {Name: kafkaTopic, KafkaPartitions: 3}, {Name: sideTopic},
	} {
		topic.Nonce, topic.Policy = topic.GetName(), "short"
		testcluster.Call(t, s.client.Admin().CreateTopic, topic)
	}
	return s
}

func (s *soak) add(name string, value float64, allowed Tolerance) {
	s.series[name] = series{allowed, append(s.series[name].samples, value)}
}

func (s *soak) sampleCluster() {
	var tiered float64
	for _, b := range s.Brokers {
		for range 2 { // pooled buffers survive one collection
			s.readPage(b, "/debug/pprof/heap?gc=1")
		}
		metrics, of := s.readPage(b, "/metrics"), fmt.Sprint(", broker ", b.Number)
		s.add("heap, MiB"+of, findMetric(metrics, "go_memstats_heap_alloc_bytes")/mib, Tolerance{0, 4})
		s.add("goroutines"+of, findMetric(metrics, "go_goroutines"), Tolerance{0.05, 10})
		s.add("descriptors"+of, findMetric(metrics, "process_open_fds"), Tolerance{0.05, 10})
		s.add("disk, MiB"+of, measureDirectory(b.Data)/mib, Tolerance{0.1, 16}) // one journal file
		s.add("Raft directory, MiB"+of, measureDirectory(b.RaftPath())/mib, Tolerance{0.1, 8})
		tiered = max(tiered, findMetric(metrics, "malachi_tier_stored_bytes")) // of the whole cluster
	}
	s.add("tiered, MiB", tiered/mib, Tolerance{0.1, 16})
	s.add("segments", float64(s.countSegments()), Tolerance{0.1, 12}) // one for each range
}

func (s *soak) countSegments() (n int) {
	for _, topic := range []string{nativeTopic, kafkaTopic, sideTopic} {
		request := &v1.ListSegmentsRequest{Topic: topic, Page: &v1.PageRequest{}}
		for more := true; more; more = request.Page.PageToken != "" {
			page := testcluster.Call(s.t, s.client.Admin().ListSegments, request)
			n += len(page.GetSegments())
			request.Page.PageToken = page.GetNextPageToken()
		}
	}
	return n
}

func (s *soak) readPage(b *testcluster.Broker, path string) string {
	res, err := (&http.Client{Timeout: time.Minute}).Get(b.OpsURL() + path)
	if err != nil {
		s.t.Fatal(err)
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil || res.StatusCode != http.StatusOK {
		s.t.Fatalf("%s of broker %d: %s, %v", path, b.Number, res.Status, err)
	}
	return string(text)
}

// findMetric returns 0 for a missing metric, which Judge refuses.
func findMetric(page, name string) (value float64) {
	if found := regexp.MustCompile(`(?m)^` + name + `(?:\{.*\})? (\S+)$`).FindStringSubmatch(page); found != nil {
		value, _ = strconv.ParseFloat(found[1], 64)
	}
	return value
}

// measureDirectory skips the files that are deleted meanwhile.
func measureDirectory(dir string) (bytes float64) {
	filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil {
			return nil
		}
		if info, err := entry.Info(); err == nil {
			bytes += float64(info.Size())
		}
		return nil
	})
	return bytes
}
