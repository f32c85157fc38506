package main

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// partitionedAccess is the AccessService of a cluster in which the broker b2 confirms nothing.
type partitionedAccess struct {
	malachiv1connect.UnimplementedAccessServiceHandler
}

func (partitionedAccess) ListUsers(context.Context, *v1.ListUsersRequest) (*v1.ListUsersResponse, error) {
	return &v1.ListUsersResponse{Users: []*v1.User{
		{Name: "ann", Grants: &v1.Grants{Read: []string{"t"}}, Keys: []*v1.ApiKey{{Id: "3f9a01c2"}}},
	}}, nil
}

func (partitionedAccess) ListAcls(context.Context, *v1.ListAclsRequest) (*v1.ListAclsResponse, error) {
	return &v1.ListAclsResponse{}, nil
}

func (partitionedAccess) PutUser(context.Context, *v1.PutUserRequest) (*v1.PutUserResponse, error) {
	return &v1.PutUserResponse{UnconfirmedBrokers: []string{"b2"}}, nil
}

func (partitionedAccess) DeleteUser(context.Context, *v1.DeleteUserRequest) (*v1.DeleteUserResponse, error) {
	return &v1.DeleteUserResponse{UnconfirmedBrokers: []string{"b2"}}, nil
}

func (partitionedAccess) SetAccess(context.Context, *v1.SetAccessRequest) (*v1.SetAccessResponse, error) {
	return &v1.SetAccessResponse{UnconfirmedBrokers: []string{"b2"}}, nil
}

func TestUnconfirmedRevocationIsPartlyDone(t *testing.T) {
	services, mux := connect.NewServer(), http.NewServeMux()
	malachiv1connect.RegisterAccessServiceHandler(services, partitionedAccess{})
	connecthttp.Mount(mux, services)
	broker := httptest.NewServer(mux)
	defer broker.Close()
	for _, command := range []string{
		"key revoke ann 3f9a01c2", "user revoke ann --read t", "user delete ann --yes", "access set enforce --yes",
		"access revoke-tokens --yes",
	} {
		var messages strings.Builder
		code := run(t.Context(), append(strings.Fields(command), "--server", broker.URL),
			terminal.Streams{In: strings.NewReader(""), Out: io.Discard, Err: &messages})
		if code != exit.Partly || !strings.Contains(messages.String(), "reconnect: b2") {
			t.Errorf("%s: exit code %d: %s", command, code, messages.String())
		}
	}
}
