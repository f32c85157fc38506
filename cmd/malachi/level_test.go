package main

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net/http/httptest"
	"strings"
	"testing"

	"connectrpc.com/grpchealth"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// oldCluster is one level below the floor. It has only the calls that an upgrade needs.
type oldCluster struct {
	malachiv1connect.UnimplementedAdminServiceHandler
}

func (oldCluster) GetClusterStatus(context.Context, *v1.GetClusterStatusRequest) (*v1.GetClusterStatusResponse, error) {
	return &v1.GetClusterStatusResponse{
		Level: int32(storage.FloorLevel - 1), Health: &v1.ClusterHealth{State: v1.ClusterHealth_HEALTHY},
	}, nil
}

func (oldCluster) RaiseLevel(_ context.Context, req *v1.RaiseLevelRequest) (*v1.RaiseLevelResponse, error) {
	return &v1.RaiseLevelResponse{Level: req.GetLevel()}, nil
}

func (oldCluster) SetBrokerState(context.Context, *v1.SetBrokerStateRequest) (*v1.SetBrokerStateResponse, error) {
	return &v1.SetBrokerStateResponse{Broker: &v1.Broker{Id: leaver}}, nil
}

func TestOnlyTheCommandsOfAnUpgradeWorkWithAnOldCluster(t *testing.T) {
	server := httptest.NewServer(rpc.Handler(rpc.Services{
		Produce: malachiv1connect.UnimplementedProduceServiceHandler{},
		Fetch:   malachiv1connect.UnimplementedFetchServiceHandler{}, Admin: oldCluster{},
	}, rpc.Deps{Logger: slog.New(slog.DiscardHandler), Health: grpchealth.NewStaticChecker()}))
	defer server.Close()
	for command, want := range map[string]int{
		"cluster status":                      exit.OK,
		"cluster level 23":                    exit.OK,
		"broker list":                         exit.OK,
		"broker decommission " + leaver:       exit.OK,
		"topic create t --kafka-partitions 2": exit.Conflict,
		"topic erase t --key k --yes":         exit.Conflict,
		"policy update p --compaction=on -y":  exit.Conflict,
		"produce t":                           exit.Conflict,
		"schema list":                         exit.Conflict,
		"user create u":                       exit.Conflict,
	} {
		var errOut bytes.Buffer
		code := run(t.Context(), append([]string{"--server", server.URL}, strings.Fields(command)...),
			terminal.Streams{In: strings.NewReader("x"), Out: io.Discard, Err: &errOut})
		if code != want || strings.Contains(errOut.String(), "cluster is too old") != (want == exit.Conflict) {
			t.Errorf("%s: got the exit code %d, want %d: %s", command, code, want, &errOut)
		}
	}
}
