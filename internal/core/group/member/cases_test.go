package member

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

var namedSlices = map[byte]storage.Slice{'L': {Depth: 1}, 'R': {Prefix: 1, Depth: 1}, 'X': {Depth: 2}}

func parseSlices(word string) (out []storage.Slice) {
	for _, name := range []byte(strings.Trim(word, "-")) {
		out = append(out, namedSlices[name])
	}
	return out
}

func nameSlices(list []storage.Slice) (names []string) {
	for _, s := range list {
		names = append(names, string("LR"[s.Prefix]))
	}
	return names
}

func parseNumber(word string) int {
	n, _ := strconv.Atoi(word)
	return n
}

// sharedCase runs the steps of members.txt. A task's cursor is its name.
type sharedCase struct {
	*State
	named map[string]*Task
}

func (c *sharedCase) runStep(op string, args []string) (out []string) {
	switch op {
	case "handlers":
		c.State, c.named = New(Config{CommitEvery: second}), map[string]*Task{}
		c.Resume(parseNumber(args[0]))
	case "succeed":
		for range parseNumber(args[0]) {
			c.tasks.add(&Task{}, 1)
			c.tasks.finish(c.tasks.start())
		}
	case "fail-many":
		for range parseNumber(args[0]) {
			c.runStep("succeed", args[2:])
			c.tasks.add(&Task{Bytes: parseNumber(args[1])}, 1)
			c.tasks.backOff(c.tasks.start())
		}
	case "start":
		for t := c.tasks.start(); t != nil; t = c.tasks.start() {
			if t.RepeatsBackoff {
				out = append(out, "("+t.fetched+")")
			} else {
				out = append(out, t.fetched)
			}
		}
	case "processed":
		for _, t := range c.tasks.takeProcessed() {
			out = append(out, t.fetched)
		}
	case "room":
		return []string{fmt.Sprint(c.tasks.hasRoom())}
	case "rewind":
		return []string{fmt.Sprint(c.tasks.mustRewind())}
	case "crowded":
		return nameSlices(c.tasks.listCrowded(2))
	case "assign":
		c.tasks.plan(Assignment{
			Generation: uint64(parseNumber(args[0])), Owned: parseSlices(args[1]), Releasable: parseSlices(args[2]),
		}, false)
	case "drain":
		c.tasks.plan(Assignment{}, true)
	case "offer":
		return nameSlices(c.tasks.offer())
	case "interleave":
		var items []Item
		for _, name := range args {
			items = append(items, Item{Slice: namedSlices[name[0]]})
		}
		for _, i := range Interleave(items) {
			out = append(out, args[i])
		}
	case "suspect":
		a := Assignment{Generation: uint64(parseNumber(args[0])), Owned: parseSlices(args[1])}
		a.Suspects = map[storage.Slice]storage.Time{}
		for _, s := range parseSlices(args[2]) {
			a.Suspects[s] = 100
		}
		c.search.observe(a)
	case "search":
		counts, now := map[Precaution]int{}, atSecond(storage.Time(parseNumber(args[3])))
		for _, s := range parseSlices(strings.Repeat(args[0], parseNumber(args[1]))) {
			c.MarkDelivered(Item{Slice: s})
			counts[c.NextPrecaution(storage.Time(parseNumber(args[2])), now)]++
		}
		return []string{fmt.Sprint(counts[Announce], counts[Checkpoint])}
	default:
		for _, name := range args {
			c.changeTask(op, name)
		}
	}
	return out
}

func (c *sharedCase) changeTask(op, name string) {
	if c.named[name] == nil {
		c.named[name] = &Task{item: Item{Slice: namedSlices[name[0]]}, fetched: name}
		if name[1] != '-' {
			c.named[name].Key = []byte{name[1]}
		}
	}
	changes := map[string]func(*Task){
		"add":     func(t *Task) { c.tasks.add(t, c.tasks.generation) },
		"add-old": func(t *Task) { c.tasks.add(t, 1) },
		"finish":  c.tasks.finish, "back-off": c.tasks.backOff, "retry": c.tasks.retry,
	}
	changes[op](c.named[name])
}

func TestSharedCases(t *testing.T) {
	inv.Covers(t, "INV-G1", "INV-G12")
	text, err := os.ReadFile("../../../../sdk/testdata/members.txt")
	if err != nil {
		t.Fatal(err)
	}
	var c sharedCase
	for i, line := range strings.Split(string(text), "\n") {
		step, want, _ := strings.Cut(line, " -> ")
		if words := strings.Fields(step); len(words) > 0 && words[0] != "#" {
			if got := strings.Join(c.runStep(words[0], words[1:]), " "); got != want {
				t.Fatalf("line %d: %s: got %q", i+1, line, got)
			}
		}
	}
}
