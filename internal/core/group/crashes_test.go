package group

import (
	"fmt"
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
	m.cfg.CanFlush = !m.concurrent
	for idle := 0; idle < 20; idle++ {
		if m.Next(a.readClock()) != member.Deliver || len(m.page) == 0 {
			if !m.IsBusy() {
				a.runSteps(m, 1)
			} else if a.runTasks(m) {
				return true
			}
			continue
		}
		r := m.page[0]
		m.page, idle = m.page[1:], 0
		m.MarkDelivered(r.Item)
		precaution := m.NextPrecaution(0, a.readClock())
		if precaution != member.Proceed && a.runTasks(m) {
			return true
		}
		switch crashes := a.takePrecaution(m, precaution); {
		case m.concurrent && precaution != member.Announce:
			m.Detach(&member.Task{Key: fmt.Append(nil, r.key), Job: r.keyed})
			continue
		case crashes >= a.maxAttempts:
			a.deadLetters[r.keyed] = true
		case a.crashesAt(r.keyed):
			return true
		}
		m.buffer = append(m.buffer, r.keyed)
		m.EndDelivery(member.Finished)
	}
	a.commitExplicitly(m)
	return false
}

func (a *crashingApp) crashesAt(r keyed) bool {
	_, deadly := a.poison[r]
	if deadly {
		a.poison[r]++
	}
	return deadly
}

// runTasks finishes all tasks, and reports whether one has crashed the process.
func (a *crashingApp) runTasks(m *consumer) bool {
	for t := m.StartTask(); t != nil; t = m.StartTask() {
		r := t.Job.(keyed)
		if a.crashesAt(r) {
			return true
		}
		m.buffer = append(m.buffer, r)
		m.FinishTask(t)
	}
	return false
}

// takePrecaution returns the number of crashes at the delivered record.
func (a *crashingApp) takePrecaution(m *consumer, precaution member.Precaution) uint32 {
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
		a.concurrent = rapid.Bool().Draw(t, "concurrent")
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
				if crashes > int(a.maxAttempts)+5 {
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

func TestOnlyARepeatedCrashMakesARangeSuspect(t *testing.T) {
	w := newWorld(nil)
	w.calm = true
	w.log.split(w.log.ranges[0])
	w.join("static")
	advanceFirst := func() {
		at := w.record.Positions[0].Position
		at.Offset++
		w.applyCall(Heartbeat, w.record.Members[0].ID, []Commit{{Position: at}})
	}
	crash := func(when string, want [2]bool) {
		t.Helper()
		w.join("static")
		if got := [2]bool{w.record.Positions[0].IsSuspect(), w.record.Positions[1].IsSuspect()}; got != want {
			t.Errorf("a crash %s: suspects %v, want %v", when, got, want)
		}
	}
	crash("of a new group", [2]bool{false, false})
	advanceFirst()
	crash("after progress in one range", [2]bool{false, true})
	crash("without progress", [2]bool{true, true})
	advanceFirst()
	w.now += searchPeriod
	crash("during the search", [2]bool{true, true})
	advanceFirst()
	w.now += second
	crash("after the search", [2]bool{false, true})
}
