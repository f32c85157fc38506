package admin

import (
	"context"
	"errors"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

func TestAllowlistDistinguishesCloudsAndAccounts(t *testing.T) {
	list := Buckets{"gs://logs/a", "az://logs/b?account=acme"}
	for url, want := range map[string]bool{
		"gs://logs/a/x?storage_class=NEARLINE": true, "az://logs/b/x?account=acme&storage_class=Cool": true,
		"gs://logs/ab": false, "gs://other/a": false, "gs://logs/b": false, "s3://logs/a": false,
		"az://logs/b": false, "az://logs/b?account=other": false, "az://other/b?account=acme": false,
		"az://logs/a?account=acme": false, "gs://logs/a?endpoint=http://127.0.0.1:1": false,
		"az://logs/b?account=acme&endpoint=http://127.0.0.1:1": false,
	} {
		if err := list.Allow(url); (err == nil) != want {
			t.Errorf("%s: got %v, want success: %t", url, err, want)
		}
	}
}

type clusterAtLevel struct {
	Cluster
	level storage.Level
}

func (c clusterAtLevel) ReadState(context.Context) (*root.State, error) {
	return &root.State{Level: c.level}, nil
}

func TestCloudBucketsAreRefusedWhileOlderBrokersMayRun(t *testing.T) {
	ctx, s := t.Context(), New(Deps{Cluster: clusterAtLevel{level: storage.LevelCloudBuckets - 1}})
	for _, url := range []string{"gs://logs", "az://logs"} {
		settings := &v1.PolicySettings{TieringBucket: &url}
		_, create := s.CreatePolicy(ctx, &v1.CreatePolicyRequest{Name: "p", Settings: settings})
		_, update := s.UpdatePolicy(ctx, &v1.UpdatePolicyRequest{Name: "p", Settings: settings})
		_, move := s.MoveBucket(ctx, &v1.MoveBucketRequest{From: "dir:/old", To: url})
		_, restore := s.PlanRestore(ctx, &v1.PlanRestoreRequest{From: url})
		for i, err := range []error{create, update, move, restore} {
			if _, ok := errors.AsType[*controlplane.LevelError](err); !ok {
				t.Errorf("%s, call %d: %v", url, i, err)
			}
		}
		upgraded := New(Deps{Cluster: clusterAtLevel{level: storage.LevelCloudBuckets}})
		if err := upgraded.allowBucket(ctx, url); err != nil {
			t.Error(err)
		}
	}
	if err := s.allowBucket(ctx, "s3://logs"); err != nil {
		t.Error(err)
	}
}
