package main

// This file lets a test stop a command between two commits.

import (
	"context"
	"io"
	"strings"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/writer"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// stoppingBucket ends a run with its first commit.
type stoppingBucket struct {
	objectstore.Bucket
	stop context.CancelFunc
}

func (b stoppingBucket) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	info, err := b.Bucket.Put(ctx, key, c, opts)
	if strings.HasSuffix(key, "/version-hint.text") {
		b.stop()
	}
	return info, err
}

// commitOnce runs a command in this process until its first commit, and returns the table's state.
func (f *fixture) commitOnce(topic string, run func(context.Context, writer.Deps) error) ledger.State {
	f.t.Helper()
	ctx, stop := context.WithCancel(f.t.Context())
	defer stop()
	cmd := newRoot(terminal.Streams{Out: io.Discard, Err: io.Discard})
	cmd.SetContext(ctx)
	check(f.t, cmd.ParseFlags([]string{"--server", f.server}))
	s, err := session.Open(cmd, client.Config{})
	check(f.t, err)
	defer s.Quit()
	var to destination
	defer to.close()
	root, err := to.openPlace(ctx, bucketurl.OrDirectory(f.lake))
	check(f.t, err)
	catalog := lake.NewBucketCatalog(lake.Place{Bucket: stoppingBucket{root.Bucket, stop}, Location: root.Location})
	deps := writer.Deps{
		Source: cluster{s}, Catalog: catalog, Say: f.t.Logf, Explain: func(err error) error { return err },
	}
	if err := run(ctx, deps); ctx.Err() == nil {
		f.t.Fatalf("the command has ended without a commit: %v", err)
	}
	table := lake.NewTable(lake.NewBucketCatalog(root), topic)
	check(f.t, table.Load(f.t.Context()))
	return table.State
}

func (f *fixture) syncOnce(topic string) ledger.State {
	f.t.Helper()
	return f.commitOnce(topic, func(ctx context.Context, deps writer.Deps) error {
		return writer.New(writer.Config{Topics: flags.ParsePatterns(topic), Interval: time.Minute}, deps).Run(ctx)
	})
}
