package manifests

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// failureReportDelay is how long a backup may fail before it is reported. It outlasts an election.
const failureReportDelay = time.Minute

// The contents of a backup.
const (
	ofManifest  = "manifest"
	ofGroups    = "consumer groups"
	ofPolicies  = "policies"
	ofDeletions = "topic deletions"
	ofSchemas   = "schemas"
	ofUsers     = "users"
)

// backup identifies metadata that a restore needs: a topic's, or the cluster's in one bucket.
type backup struct {
	kind  string
	topic storage.TopicUID
	in    root.Location
}

type failure struct {
	since time.Time
	err   error
}

// failures holds the backups whose last attempt has failed. It is safe for concurrent use.
type failures struct {
	mu       sync.Mutex
	byBackup map[backup]failure
}

// observe records the result of an attempt.
func (f *failures) observe(b backup, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err == nil {
		delete(f.byBackup, b)
		return
	}
	if f.byBackup == nil {
		f.byBackup = map[backup]failure{}
	}
	since := time.Now()
	if earlier, ok := f.byBackup[b]; ok {
		since = earlier.since
	}
	f.byBackup[b] = failure{since, err}
}

func (f *failures) list() map[backup]failure {
	f.mu.Lock()
	defer f.mu.Unlock()
	return maps.Clone(f.byBackup)
}

// ListFailing describes the backups that this broker is responsible for, but keeps failing to write
// or verify. A restore would lack them, or find older versions. The result is sorted.
func (s *Service) ListFailing() (out []string) {
	for b, f := range s.failures.list() {
		name, isOwn := s.describeBackup(b)
		if !isOwn {
			s.failures.observe(b, nil) // this broker makes no attempt that could clear it
		} else if time.Since(f.since) >= failureReportDelay {
			out = append(out, name+": "+storage.Text(f.err))
		}
	}
	slices.Sort(out)
	return out
}

// describeBackup names a backup, and reports whether this broker must still write it.
func (s *Service) describeBackup(b backup) (name string, isOwn bool) {
	if b.topic.IsZero() { // a former bucket may no longer exist
		isOwn = s.topics.LeadsCluster() && s.isInUse(s.topics.CachedState(), b.in)
		return fmt.Sprintf("the %s in bucket %s", b.kind, b.in.URL), isOwn
	}
	t := s.findOwnTopic(b.topic)
	if t == nil {
		return "", false
	}
	return fmt.Sprintf("the %s of topic %s", b.kind, t.Name), true
}
