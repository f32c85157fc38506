package bootstrap

import (
	"context"
	"fmt"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/cluster/bootstrap/discovery"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// ErrUnknownMember means that a cluster recovery has continued from metadata that is older than
// this broker's admission. It comes with storage.ErrDataDirRefused.
var ErrUnknownMember = discovery.ErrUnknownMember

// Registry is the list of brokers in the metadata.
type Registry interface {
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
	Admit(context.Context, controlplane.AdmitRequest) (controlplane.Admission, error)
}

// StartAdmitting lets other brokers join the cluster and register their starts through this one.
func (n *Node) StartAdmitting(r Registry) {
	n.Discovery.SetAdmitter(admitter{n.cfg.Self, n.deps.Peers, r})
}

// admitter adds brokers to the registry.
type admitter struct {
	self     storage.BrokerID
	peers    *rpc.Peers
	registry Registry
}

// Admit implements discovery.Admitter.
func (a admitter) Admit(ctx context.Context, n discovery.Applicant) (discovery.Admission, error) {
	if err := a.rejectClone(ctx, n); err != nil {
		return discovery.Admission{}, err
	}
	if err := a.rejectUnknown(ctx, n); err != nil {
		return discovery.Admission{}, err
	}
	if err := checkNodeID(a.registry.CachedState(), n.Broker); err != nil {
		return discovery.Admission{}, err
	}
	addresses := map[string]string{"rpc": n.RPC, "raft": n.Raft, "api": n.API, "gossip": n.Gossip}
	if n.Start.Ops != "" {
		addresses["ops"] = n.Start.Ops
	}
	if n.Start.Kafka != "" {
		addresses["kafka"] = n.Start.Kafka
	}
	admitted, err := a.registry.Admit(ctx, controlplane.AdmitRequest{
		Broker: n.Broker, Addresses: addresses, Attributes: n.Attributes, Level: n.Level,
		Boot: n.Start.Boot, JournalGroup: n.Start.JournalGroup, Start: n.Start.Nonce, Again: n.Again,
		MinGeneration: n.MinGeneration,
	})
	if err != nil {
		return discovery.Admission{}, err
	}
	out := discovery.Admission{Generation: admitted.Generation}
	for _, r := range a.registry.CachedState().Brokers {
		out.Known = append(out.Known, discovery.Known{
			Broker: r.ID, RPC: r.Addresses["rpc"], Raft: r.Addresses["raft"], Gossip: r.Addresses["gossip"],
		})
	}
	return out, nil
}

// rejectUnknown rejects the start of a member that the cluster does not know. Its Raft logs belong
// to a history that a recovery has cut, so they must not join the groups.
func (a admitter) rejectUnknown(ctx context.Context, n discovery.Applicant) error {
	isKnown := func(st *root.State) bool {
		_, known := st.Broker(n.Broker)
		return known || st.WasRemoved(n.Broker)
	}
	if n.Start.Boot == 0 || isKnown(a.registry.CachedState()) {
		return nil
	}
	st, err := a.registry.ReadState(ctx)
	if err != nil || isKnown(st) {
		return err
	}
	return fmt.Errorf("%w: a cluster recovery has left out broker %s: it must join again: %w",
		ErrUnknownMember, n.Broker, storage.ErrDataDirRefused)
}

// checkNodeID rejects a new broker that Kafka clients could not tell from an existing one.
func checkNodeID(st *root.State, id storage.BrokerID) error {
	_, known := st.Broker(id)
	for _, other := range st.Brokers {
		if !known && other.ID.NodeID() == id.NodeID() {
			return fmt.Errorf("the new broker %s has the same Kafka node ID as broker %s: "+
				"move its data directory away and restart it: %w", id, other.ID, storage.ErrDataDirRefused)
		}
	}
	return nil
}

// rejectClone rejects a broker whose id still responds at a different registered address, which
// means that its data directory is a clone.
func (a admitter) rejectClone(ctx context.Context, n discovery.Applicant) error {
	known, _ := a.registry.CachedState().Broker(n.Broker)
	at := known.Addresses["rpc"]
	if at == "" || at == n.RPC {
		return nil
	}
	res, err := intrav1connect.NewClusterServiceClient(a.peers.At(at)).Hello(ctx,
		&intrav1.HelloRequest{Broker: uint64(a.self)})
	if err == nil && storage.BrokerID(res.GetBroker()) == n.Broker {
		return fmt.Errorf("clone_or_rollback: broker %s is running at %s, so the data directory at %s is a clone: %w",
			n.Broker, at, n.RPC, storage.ErrDataDirRefused)
	}
	return nil
}
