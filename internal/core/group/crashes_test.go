package group

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group/member"
	"github.com/malachilog/malachi/storage"
)

// crashingApp is a handler with a dead-letter topic, whose process some records end.
type crashingApp struct {
	*world
	poison      map[keyed]int // how often each has ended the process
	maxAttempts uint32
	deadLetters map[keyed]bool
}

// runMember runs a new process until it crashes or is idle, and reports whether it crashed.
func (a *crashingApp) runMember() bool {
	a.join("static")
	m := a.members[len(a.members)-1]
	m.cfg.CanFlush = true
	for idle := 0; idle < 20; idle++ {
		if m.Next(a.readClock()) != member.Deliver || len(m.page) == 0 {
			a.runSteps(m, 1)
			continue
		}
		r := m.page[0]
		m.page, idle = m.page[1:], 0
		m.MarkDelivered(r.Item)
		_, deadly := a.poison[r.keyed]
		if a.takePrecaution(m) >= a.maxAttempts {
			a.deadLetters[r.keyed] = true
		} else if deadly {
			a.poison[r.keyed]++
			return true
		}
		m.buffer = append(m.buffer, r.keyed)
		m.EndDelivery(member.Finished)
	}
	a.commitExplicitly(m)
	return false
}

// takePrecaution returns the number of crashes at the delivered record.
func (a *crashingApp) takePrecaution(m *consumer) uint32 {
	precaution := m.NextPrecaution()
	if precaution == member.Proceed {
		return 0
	}
	m.EndFlush(a.readClock(), a.flushBuffer(m))
	if precaution == member.Checkpoint {
		a.sendCommit(m)
		return 0
	}
	req := m.BuildAttempt()
	done := a.decodeMark(m.id, req.Commit)
	i, _ := done.FindOverlap(req.Attempt.Slice)
	done.Positions[i].Offset = req.Attempt.End - 1
	at := done.Positions[i]
	for range 2 { // a command can be applied twice
		a.applyCall(Heartbeat, m.id, ListAttempt(a.record, done, at, a.log))
	}
	return CountCrashes(a.record, at)
}

func TestOnlyRecordsThatCrashMembersBecomeDeadLetters(t *testing.T) {
	inv.Covers(t, "INV-G13")
	keys := []storage.Position{0, 1 << 62, 1 << 63}
	rapid.Check(t, func(t *rapid.T) {
		a := &crashingApp{world: newWorld(t), poison: map[keyed]int{}, deadLetters: map[keyed]bool{}}
		a.calm, a.maxAttempts = true, rapid.Uint32Range(1, 3).Draw(t, "attempts")
		each := rapid.SampledFrom([]int{3, 40, 90}).Draw(t, "records per key")
		splitAt := rapid.IntRange(0, each).Draw(t, "split")
		for n := range each {
			if n == splitAt {
				a.log.split(a.log.ranges[0])
			}
			for _, k := range keys {
				a.log.append(k)
			}
		}
		for range rapid.IntRange(1, 3).Draw(t, "poison records") {
			a.poison[keyed{rapid.SampledFrom(keys).Draw(t, "key"), rapid.IntRange(0, each-1).Draw(t, "n")}] = 0
		}
		for a.runMember() {
			for r, crashes := range a.poison {
				if crashes > int(a.maxAttempts)+4 {
					t.Fatalf("%+v has ended %d processes", r, crashes)
				}
			}
		}
		for r := range a.deadLetters {
			if a.poison[r] < int(a.maxAttempts) {
				t.Fatalf("%+v is a dead letter after %d crashes", r, a.poison[r])
			}
		}
		for _, k := range keys {
			if n := a.log.before(a.record, k); n != each {
				t.Fatalf("key %x: %d of %d records are committed", k, n, each)
			}
		}
	})
}
