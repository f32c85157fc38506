package client

import (
	"fmt"
	"slices"
	"testing"
	"time"
)

// A consumer stops at the end position fixed at its start, even if records keep arriving, and can
// resume from there.
func TestExitAtEndStopsOnBusyTopic(t *testing.T) {
	for name, until := range map[string]func(between time.Time) ConsumeConfig{
		"at the end":     func(time.Time) ConsumeConfig { return ConsumeConfig{ExitAtEnd: true} },
		"at the latest":  func(time.Time) ConsumeConfig { return ConsumeConfig{Until: Latest()} },
		"at a time":      func(between time.Time) ConsumeConfig { return ConsumeConfig{Until: At(between)} },
		"a page of some": func(time.Time) ConsumeConfig { return ConsumeConfig{ExitAtEnd: true, MaxRecords: 1} },
	} {
		f := newFake(2)
		c := open(t, f.serve(t), nil)
		write := func(i int) {
			if err := c.Produce(t.Context(), "t", Record{
				Key: fmt.Append(nil, i), Value: fmt.Append(nil, i),
			}); err != nil {
				t.Fatal(err)
			}
		}
		var want []string
		for i := range 10 {
			write(i)
			want = append(want, fmt.Sprint(i))
		}
		cfg := until(time.Now())
		if (cfg.Until != Start{}) {
			write(10)
			if name == "at the latest" {
				want = append(want, "10")
			}
		}
		con, err := c.Consume("t", cfg)
		if err != nil {
			t.Fatal(err)
		}
		var got []string
		for r, err := range con.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			write(100 + len(got))
			if got = append(got, string(r.Value)); len(got) > 20 {
				t.Fatalf("%s: did not stop", name)
			}
		}
		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("%s: read %v, want %v", name, got, want)
		}
		rest, err := c.Consume("t", ConsumeConfig{From: Cursor(con.Cursor()), ExitAtEnd: true})
		if err != nil {
			t.Fatal(err)
		}
		n := 0
		for _, err := range rest.Records(t.Context()) {
			if err != nil {
				t.Fatal(err)
			}
			n++
		}
		if all := f.records(); n+len(got) != all {
			t.Errorf("%s: %d records and then %d, of %d", name, len(got), n, all)
		}
	}
}

// records is how many there are.
func (f *fake) records() (n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, r := range f.ranges {
		n += int(r.end)
	}
	return n
}
