package drill

import (
	"fmt"
	"hash/crc32"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
)

// A key is "WRITER/NAME". Only the HTTP writer is not idempotent.
const (
	sdkWriter   = "sdk-write"
	httpWriter  = "http-write"
	kafkaWriter = "kafka-write"
)

// maxViolations bounds the output for one topic.
const maxViolations = 10

// history is the checker for one topic. The records of a key are numbered from
// 0, and a writer sends the next one only after an acknowledgement.
type history struct {
	topic   string
	errorf  func(format string, args ...any)
	expires bool // retention removes records, and with them the producers' state

	partitioned bool
	converts    bool // a conversion changes all offsets, and can store a Kafka retry twice

	mu          sync.Mutex
	sent, acked map[string]int // records per key
	live        []*view        // the readers that must keep up
	violations  int
}

// view is what one reader, or one whole consumer group, has processed.
type view struct {
	h          *history
	name       string
	redelivers bool
	next       map[string]int
	maySkip    int            // offsets of reported gaps, less the records skipped so far
	committed  map[string]int // of a group: records per key below an acknowledged commit
}

func newHistory(topic string, errorf func(string, ...any)) *history {
	return &history{topic: topic, errorf: errorf, sent: map[string]int{}, acked: map[string]int{}}
}

func (h *history) newView(name string) *view {
	return &view{h: h, name: name, next: map[string]int{}, committed: map[string]int{}}
}

func (h *history) storesOnce(key string) bool {
	return !h.expires && (strings.HasPrefix(key, sdkWriter) || strings.HasPrefix(key, kafkaWriter) && !h.converts)
}

func encodeValue(key string, n int) string {
	return fmt.Sprintf("%d %08x", n, crc32.ChecksumIEEE(fmt.Append(nil, key, n)))
}

func decodeNumber(value string) int {
	number, _, _ := strings.Cut(value, " ")
	n, _ := strconv.Atoi(number)
	return n
}

// recordSend returns the value of a key's first unacknowledged record.
func (h *history) recordSend(key string) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.sent[key] = h.acked[key] + 1
	return encodeValue(key, h.acked[key])
}

func (h *history) recordAck(key string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.acked[key]++
}

func (h *history) countAcked() (n int) {
	for _, acked := range h.copyAcked() {
		n += acked
	}
	return n
}

func (h *history) copyAcked() map[string]int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return maps.Clone(h.acked)
}

// planGoal returns, per key, the number of records sent so far plus more.
func (h *history) planGoal(more int) map[string]int {
	h.mu.Lock()
	defer h.mu.Unlock()
	goal := maps.Clone(h.sent)
	for key := range goal {
		goal[key] += more
	}
	return goal
}

// findBehind returns the keys that have not reached goal, by client. A reader
// is also behind while it waits for the writer: its delay is end to end.
func (h *history) findBehind(goal map[string]int) map[string][]string {
	h.mu.Lock()
	defer h.mu.Unlock()
	behind := map[string][]string{}
	for _, key := range slices.Sorted(maps.Keys(goal)) {
		writer, _, _ := strings.Cut(key, "/")
		if h.acked[key] < goal[key] {
			behind[writer] = append(behind[writer], key)
		}
		for _, v := range h.live {
			if v.next[key] < goal[key] {
				behind[v.name] = append(behind[v.name], key)
			}
		}
	}
	return behind
}

func (v *view) hasReached(goal map[string]int) bool {
	v.h.mu.Lock()
	defer v.h.mu.Unlock()
	for key, n := range goal {
		if v.next[key] < n {
			return false
		}
	}
	return true
}

// reportViolation is called with the history's lock held.
func (v *view) reportViolation(format string, args ...any) {
	if v.h.violations++; v.h.violations <= maxViolations {
		v.h.errorf("%s, %s: %s", v.h.topic, v.name, fmt.Sprintf(format, args...))
	}
}

func (v *view) checkRecord(key, value string) {
	v.h.mu.Lock()
	defer v.h.mu.Unlock()
	n := decodeNumber(value)
	switch skipped := n - v.next[key]; {
	case value != encodeValue(key, n) || n >= v.h.sent[key]:
		v.reportViolation("key %s: record %q was never sent", key, value)
		return
	case skipped > v.maySkip:
		v.reportViolation("key %s: records %d to %d are lost or out of order", key, v.next[key], n-1)
	case skipped > 0:
		v.maySkip -= skipped
	case skipped < 0 && v.h.storesOnce(key) && !v.redelivers:
		v.reportViolation("key %s: record %d is a duplicate", key, n)
	}
	v.next[key] = max(v.next[key], n+1)
}

// memberView is what one member of a group has processed.
type memberView struct {
	group       *view
	atJoin      map[string]int // the group's commits before the member joined
	uncommitted map[string]int
}

func (v *view) newMember() *memberView {
	v.h.mu.Lock()
	defer v.h.mu.Unlock()
	return &memberView{group: v, atJoin: maps.Clone(v.committed), uncommitted: map[string]int{}}
}

// checkRecord also detects lost commits. Later commits do not count, because a member that has
// lost its ranges can still hold older records.
func (m *memberView) checkRecord(key, value string) {
	m.group.checkRecord(key, value)
	m.group.h.mu.Lock()
	defer m.group.h.mu.Unlock()
	n := decodeNumber(value)
	if n < m.atJoin[key] && strings.HasPrefix(key, sdkWriter) { // the other writer stores duplicates
		m.group.reportViolation("key %s: record %d is redelivered after a commit", key, n)
	}
	m.uncommitted[key] = n + 1
}

func (m *memberView) recordCommit() {
	m.group.h.mu.Lock()
	defer m.group.h.mu.Unlock()
	for key, n := range m.uncommitted {
		m.group.committed[key] = max(m.group.committed[key], n)
	}
}

func (v *view) hasCommitted() bool {
	v.h.mu.Lock()
	defer v.h.mu.Unlock()
	return len(v.committed) > 0
}

func (m *memberView) recordLoss(error) {
	m.group.h.mu.Lock()
	defer m.group.h.mu.Unlock()
	clear(m.uncommitted)
}

func (v *view) checkGap(g client.Gap) {
	v.h.mu.Lock()
	defer v.h.mu.Unlock()
	if g.Lost || !v.h.expires {
		v.reportViolation("a gap that retention does not explain: %+v", g)
	}
	if g.Offsets >= 0 {
		v.maySkip += int(g.Offsets)
		return
	}
	for key, sent := range v.h.sent { // of unknown size: at most all that is unread
		v.maySkip += sent - v.next[key]
	}
}

// checkError takes the error of a call with a valid cursor.
func (v *view) checkError(err error) {
	v.h.mu.Lock()
	defer v.h.mu.Unlock()
	if !client.AsError("read", err).Temporary() {
		v.reportViolation("final error for a valid cursor: %v", err)
	}
}

// checkEnd takes what was acknowledged before the reader found the topic's end.
func (v *view) checkEnd(acked map[string]int) {
	v.h.mu.Lock()
	defer v.h.mu.Unlock()
	missing := 0
	for key, n := range acked {
		missing += max(0, n-v.next[key])
	}
	if missing > v.maySkip {
		v.reportViolation("%d acknowledged records are missing at the end", missing)
	}
}

// TestChaosCheckerFindsViolations is the checker's negative control. A script is
// what a reader sees of three acknowledged records.
func TestChaosCheckerFindsViolations(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-H1")
	for _, tc := range []struct {
		writer, script string
		expires        bool
		want           string
	}{
		{sdkWriter, "0 unavailable 1 2", false, ""},
		{httpWriter, "0 1 0 2", false, ""},
		{sdkWriter, "0 trimmed 2", true, ""},
		{sdkWriter, "0 1 1 2", false, "duplicate"},
		{kafkaWriter, "0 1 1 2", false, "duplicate"},
		{kafkaWriter, "0 1 convert 1 2", false, ""},
		{kafkaWriter, "0 convert 2", false, "lost"},
		{httpWriter, "0 2", false, "lost"},
		{httpWriter, "1 0 2", false, "out of order"},
		{sdkWriter, "0 1", false, "missing at the end"},
		{sdkWriter, "0 1", false, "behind"},
		{sdkWriter, "0 1 2 send", false, "behind: [reader " + sdkWriter},
		{sdkWriter, "0 1 2 3", false, "never sent"},
		{sdkWriter, "0 1 corrupt", false, "never sent"},
		{sdkWriter, "0 2", true, "lost"},
		{sdkWriter, "trimmed 2", true, "lost"},
		{sdkWriter, "0 trimmed 2", false, "does not explain"},
		{sdkWriter, "0 lost 2", true, "does not explain"},
		{sdkWriter, "0 1 2 final", false, "final error"},
	} {
		found := ""
		h := newHistory("t", func(format string, args ...any) { found += fmt.Sprintf(format, args...) })
		h.expires = tc.expires
		v := h.newView("reader")
		h.live = []*view{v}
		key := tc.writer + "/k"
		for range 3 {
			h.recordSend(key)
			h.recordAck(key)
		}
		for step := range strings.FieldsSeq(tc.script) {
			playStep(v, key, step)
		}
		v.checkEnd(h.copyAcked())
		if behind := h.findBehind(h.planGoal(0)); len(behind) > 0 {
			found += fmt.Sprint("behind: ", slices.Sorted(maps.Keys(behind)))
		}
		if !strings.Contains(found, tc.want) || tc.want == "" && found != "" {
			t.Errorf("%+v: found %q", tc, found)
		}
	}
}

func TestChaosCheckerFindsLostCommit(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-H1")
	for _, lostRanges := range []bool{false, true} {
		found := false
		h := newHistory("t", func(string, ...any) { found = true })
		group := h.newView("group")
		group.redelivers = true
		const key = sdkWriter + "/k"
		value := h.recordSend(key)
		first := group.newMember()
		first.checkRecord(key, value)
		if lostRanges {
			first.recordLoss(nil)
		}
		first.recordCommit()
		group.newMember().checkRecord(key, value)
		if found == lostRanges {
			t.Errorf("ranges lost before the commit: %v, violation: %v", lostRanges, found)
		}
	}
}

func playStep(v *view, key, step string) {
	switch step {
	case "trimmed", "lost":
		v.checkGap(client.Gap{Lost: step == "lost", Offsets: 1})
	case "unavailable":
		v.checkError(&client.Error{Code: connect.CodeUnavailable})
	case "final":
		v.checkError(&client.Error{Code: connect.CodeOutOfRange})
	case "corrupt":
		v.checkRecord(key, encodeValue("another key", 2))
	case "convert":
		v.h.converts = true
	case "send":
		v.h.recordSend(key)
	default:
		n, _ := strconv.Atoi(step)
		v.checkRecord(key, encodeValue(key, n))
	}
}
