package main

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/malachilog/malachi/client"
)

// commit is one record's content.
type commit struct{ key, hash, date, text string }

// maxText is the longest piece of a commit that goes into one record.
const maxText = 64 << 10

// readHistory returns the commits, oldest first, with their messages and changed files, keyed by
// author. With patches it returns the full diffs in chunks, keyed by commit.
func readHistory(ctx context.Context, repo string, patches bool) ([]commit, error) {
	what := "--numstat"
	if patches {
		what = "--patch"
	}
	out, err := exec.CommandContext(ctx, "git", "-C", repo, "log", "--reverse", what, "--date=iso-strict",
		"--format=%x00%an <%ae>%x02%H%x02%cd%x02%B%x02").Output()
	if err != nil {
		return nil, fmt.Errorf("read git history of %s: %w", repo, err)
	}
	var all []commit
	for _, part := range bytes.Split(out, []byte{0})[1:] {
		f := strings.SplitN(string(part), "\x02", 5)
		if len(f) != 5 {
			return nil, fmt.Errorf("git log printed %.200q", part)
		}
		c := commit{f[0], f[1], f[2], f[3] + f[4]}
		if patches {
			c.key = c.hash
		}
		for text := c.text; text != ""; text = text[len(c.text):] {
			c.text = text[:min(len(text), maxText)]
			all = append(all, c)
		}
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s has no commit", repo)
	}
	return all, nil
}

// sequenceHeader holds a record's index in the whole load.
const sequenceHeader = "n"

func (c commit) record(n int) client.Record {
	return client.Record{Key: []byte(c.key), Value: []byte(c.text), Headers: []client.Header{
		{Key: "hash", Value: []byte(c.hash)},
		{Key: "date", Value: []byte(c.date)},
		{Key: sequenceHeader, Value: strconv.AppendInt(nil, int64(n), 10)},
	}}
}

// produceHistory writes records [from, from+count) and returns how many were acknowledged. It calls
// before ahead of each record, and acked for each acknowledgement.
func produceHistory(
	ctx context.Context, c *client.Client, history []commit, from, count int, acked func(), before func(n int),
) (int64, error) {
	var done atomic.Int64
	var failed atomic.Pointer[error]
	for n := from; n < from+count; n++ {
		if before != nil {
			before(n - from)
		}
		err := c.ProduceAsync(ctx, topic, history[n%len(history)].record(n), func(r client.Result) {
			if r.Err != nil {
				failed.CompareAndSwap(nil, &r.Err)
				return
			}
			done.Add(1)
			if acked != nil {
				acked()
			}
		})
		if err != nil {
			return done.Load(), err
		}
	}
	if err := c.Flush(ctx); err != nil {
		return done.Load(), err
	}
	if err := failed.Load(); err != nil {
		return done.Load(), *err
	}
	return done.Load(), nil
}

// result summarizes a successful verification.
type result struct{ read, total, keys int }

// String formats the summary.
func (r result) String() string {
	return fmt.Sprintf("%d records of %d keys: all %d acknowledged ones are there, byte for byte and in order",
		r.read, r.keys, r.total)
}

// verifyTopic checks that every acknowledged record is read exactly once, unchanged, and in order
// per key.
func verifyTopic(ctx context.Context, c *client.Client, history []commit, total int) (result, error) {
	consumer, err := c.Consume(topic, client.ConsumeConfig{From: client.Earliest(), ExitAtEnd: true})
	if err != nil {
		return result{}, err
	}
	seen := make([]bool, total)
	newest := map[string]int{}
	var r result
	for rec, err := range consumer.Records(ctx) {
		if err != nil {
			return result{}, err
		}
		r.read++
		n, err := verifyRecord(rec, history, total)
		if err != nil {
			return result{}, err
		}
		if seen[n] {
			return result{}, fmt.Errorf("record %d is duplicated", n)
		}
		seen[n] = true
		if last, ok := newest[string(rec.Key)]; ok && n < last {
			return result{}, fmt.Errorf("key %q: record %d comes after record %d", rec.Key, n, last)
		}
		newest[string(rec.Key)] = n
	}
	for n, ok := range seen {
		if !ok {
			return result{}, fmt.Errorf("record %d was acknowledged but is missing", n)
		}
	}
	r.total, r.keys = total, len(newest)
	return r, nil
}

func verifyRecord(r client.Record, history []commit, total int) (int, error) {
	n := -1
	for _, h := range r.Headers {
		if h.Key == sequenceHeader {
			var err error
			if n, err = strconv.Atoi(string(h.Value)); err != nil {
				return 0, fmt.Errorf("header %s is %q", sequenceHeader, h.Value)
			}
		}
	}
	if n < 0 || n >= total {
		return 0, fmt.Errorf("a record that was never written: %d", n)
	}
	want := history[n%len(history)].record(n)
	same := bytes.Equal(want.Key, r.Key) && bytes.Equal(want.Value, r.Value) && len(want.Headers) == len(r.Headers)
	for i := 0; same && i < len(want.Headers); i++ {
		same = want.Headers[i].Key == r.Headers[i].Key && bytes.Equal(want.Headers[i].Value, r.Headers[i].Value)
	}
	if !same {
		return 0, fmt.Errorf("record %d differs from what was written", n)
	}
	return n, nil
}
