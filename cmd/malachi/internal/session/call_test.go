package session

import (
	"context"
	"errors"
	"slices"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestPagesFollowTokensUntilTheEndOrAnError(t *testing.T) {
	for name, c := range map[string]struct {
		next  map[string]string // any other token fails
		want  []string
		fails bool
	}{
		"one page":    {map[string]string{"": ""}, []string{""}, false},
		"three pages": {map[string]string{"": "a", "a": "b", "b": ""}, []string{"", "a", "b"}, false},
		"an error":    {map[string]string{"": "a"}, []string{"", "a"}, true},
	} {
		var sent []string
		list := func(_ context.Context, req *v1.ListTopicsRequest) (*v1.ListTopicsResponse, error) {
			sent = append(sent, req.GetPage().GetPageToken())
			next, found := c.next[req.GetPage().GetPageToken()]
			if !found {
				return nil, errors.New("unknown token")
			}
			return &v1.ListTopicsResponse{NextPageToken: next}, nil
		}
		var errs []error
		req := &v1.ListTopicsRequest{Page: &v1.PageRequest{}}
		for _, err := range Pages(t.Context(), &Session{allowsAnyLevel: true}, "list topics", list, req) {
			errs = append(errs, err)
		}
		if !slices.Equal(sent, c.want) || len(errs) != len(c.want) || (errors.Join(errs...) != nil) != c.fails {
			t.Errorf("%s: sent the tokens %q, and got the errors %v", name, sent, errs)
		}
	}
}
