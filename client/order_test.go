package client

import (
	"fmt"
	"slices"
	"testing"
)

// If configured, keyless records keep their order across ranges and retries.
func TestKeylessInOrder(t *testing.T) {
	f := newFake(5)
	f.faults = func(n int) fault { return []fault{fine, refuse, loseReply, refuseInResult}[n%4] }
	c := open(t, f.serve(t), func(cfg *Config) { cfg.KeylessInOrder, cfg.MaxBatchRecords = true, 7 })
	var want []string
	for i := range 500 {
		want = append(want, fmt.Sprint(i))
		if err := c.ProduceAsync(t.Context(), "t", Record{Value: []byte(want[i])}, nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got := readAll(t, c)[""]; !slices.Equal(got, want) {
		t.Errorf("read %v", got)
	}
	if n := len(f.sent()); n < 2 {
		t.Errorf("%d batches: nothing could lose its order", n)
	}
}

// With one lane a topic of one range gets all records in order, whether they have a key or not.
func TestAllInOrder(t *testing.T) {
	f := newFake(0)
	c := open(t, f.serve(t), func(cfg *Config) { cfg.KeylessInOrder, cfg.Lanes, cfg.MaxBatchRecords = true, 1, 7 })
	var want, got []string
	for i := range 300 {
		want = append(want, fmt.Sprint(i))
		r := Record{Value: []byte(want[i])}
		if i%3 > 0 {
			r.Key = fmt.Append(nil, i%10)
		}
		if err := c.ProduceAsync(t.Context(), "t", r, nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := c.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	con, err := c.Consume("t", ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	for r, err := range con.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, string(r.Value))
	}
	if !slices.Equal(got, want) {
		t.Errorf("read %v", got)
	}
}
