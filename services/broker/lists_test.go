package broker_test

import (
	"fmt"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
)

func TestListsSupportOptionalPagination(t *testing.T) {
	t.Parallel()
	admin := clienttest.Start(t).Client(t).Admin()
	if _, err := admin.CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "t", InitialRanges: 16}); err != nil {
		t.Fatal(err)
	}
	for name, list := range map[string]func(*v1.PageRequest) (ids []string, next string, err error){
		"ranges": func(p *v1.PageRequest) (ids []string, next string, err error) {
			res, err := admin.DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "t", Page: p})
			for _, r := range res.GetRanges() {
				ids = append(ids, r.GetId())
			}
			return ids, res.GetNextPageToken(), err
		},
		"brokers and groups": func(p *v1.PageRequest) (ids []string, next string, err error) {
			res, err := admin.GetClusterStatus(t.Context(), &v1.GetClusterStatusRequest{Page: p})
			for _, b := range res.GetBrokers() {
				ids = append(ids, b.GetId())
			}
			for _, g := range res.GetGroups() {
				ids = append(ids, fmt.Sprint(g.GetVnode()))
			}
			return ids, res.GetNextPageToken(), err
		},
	} {
		whole, next, err := list(nil)
		if err != nil || next != "" || len(whole) < 3 {
			t.Fatalf("%s, whole: %q, %q, %v", name, whole, next, err)
		}
		p := &v1.PageRequest{PageSize: 1}
		for i, id := range whole {
			page, next, err := list(p)
			if err != nil || len(page) != 1 || page[0] != id || (next == "") != (i == len(whole)-1) {
				t.Fatalf("%s, page %d: %q, %q, %v; want %s", name, i, page, next, err, id)
			}
			p.PageToken = next
		}
	}
}

func TestCreatePolicyIsIdempotent(t *testing.T) {
	t.Parallel()
	admin := clienttest.Start(t).Client(t).Admin()
	one := int32(1)
	create := func(name, nonce string) error {
		res, err := admin.CreatePolicy(t.Context(), &v1.CreatePolicyRequest{
			Name: name, Nonce: nonce, Settings: &v1.PolicySettings{ReplicationFactor: &one},
		})
		if err == nil &&
			(res.GetPolicy().GetName() != name || res.GetPolicy().GetSettings().GetReplicationFactor() != one) {
			t.Errorf("%s: got %v, want that policy with one replica", name, res)
		}
		return err
	}
	for _, name := range []string{"a", "a", "b", "b"} {
		if err := create(name, "n"); err != nil {
			t.Errorf("create %s: %v", name, err)
		}
	}
	for _, nonce := range []string{"", "other"} {
		if err := create("a", nonce); client.AsError("create", err).Reason != v1.Reason_CONFLICT {
			t.Errorf("with nonce %q: %v", nonce, err)
		}
	}
}

func TestPreviewValidatesNewPolicyWithoutCreatingIt(t *testing.T) {
	t.Parallel()
	c := clienttest.Start(t).Client(t)
	preview := func(name string, copies int32) error {
		_, err := c.Admin().PreviewPolicy(t.Context(), &v1.PreviewPolicyRequest{
			Name: name, Create: true, Settings: &v1.PolicySettings{ReplicationFactor: &copies},
		})
		return err
	}
	if err := preview("few", 1); err != nil {
		t.Error(err)
	}
	if e := client.AsError("", preview("many", 9)); e == nil || e.Reason != v1.Reason_INVALID_ARGUMENT {
		t.Errorf("nine copies: %v", e)
	}
	if e := client.AsError("", preview("default", 1)); e == nil || e.Reason != v1.Reason_CONFLICT {
		t.Errorf("one that is there: %v", e)
	}
	if all, err := c.Admin().ListPolicies(t.Context(), &v1.ListPoliciesRequest{}); err != nil ||
		len(all.GetPolicies()) != 1 {
		t.Errorf("after the previews: %v, %v", all, err)
	}
}
