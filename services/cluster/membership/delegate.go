package membership

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/storage"
)

// duplicateAfter is how long after a newer process appears a response from the older one proves
// that both are running.
const duplicateAfter = time.Second

// delegate implements memberlist's callbacks. Some run under its lock, so they must not call it.
type delegate struct {
	*Membership
	// retired is set under mu once its memberlist is replaced, whose timers can still fire.
	retired bool
}

var (
	_ memberlist.Delegate      = (*delegate)(nil)
	_ memberlist.EventDelegate = (*delegate)(nil)
	_ memberlist.AliveDelegate = (*delegate)(nil)
	_ memberlist.MergeDelegate = (*delegate)(nil)
	_ memberlist.PingDelegate  = (*delegate)(nil)
)

// NodeMeta returns this broker's encoded Meta.
func (d *delegate) NodeMeta(limit int) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.encoded) > limit {
		return nil // Open and Update have refused it; the library would panic
	}
	return d.encoded
}

// NotifyMsg does nothing: only node metadata is gossiped.
func (d *delegate) NotifyMsg([]byte) {}

// GetBroadcasts has none.
func (d *delegate) GetBroadcasts(int, int) [][]byte { return nil }

// LocalState is empty.
func (d *delegate) LocalState(bool) []byte { return nil }

// MergeRemoteState has nothing to merge.
func (d *delegate) MergeRemoteState([]byte, bool) {}

// checkSameCluster rejects nodes of other clusters and nodes with invalid metadata.
func (d *delegate) checkSameCluster(n *memberlist.Node) error {
	cluster, id, _, _, err := decodeMeta(n.Meta)
	if err != nil {
		if d.warnings.AllowFor("meta", n.Address(), 10*time.Minute) {
			d.log.Warn("ignoring a gossip peer that is not a compatible broker", "address", n.Address(), "error", err)
		}
		return err
	}
	if cluster == d.cfg.Cluster {
		return nil
	}
	if d.warnings.AllowFor("cluster", cluster.String(), 10*time.Minute) {
		d.log.Warn(
			"a broker of another cluster gossips with this one and is refused: correct its seeds, or this broker's",
			"address", n.Address(), "its_cluster", cluster.String(), "its_broker", id.String(),
			"cluster", d.cfg.Cluster.String())
	}
	return fmt.Errorf("node %s belongs to cluster %s: %w", n.Name, cluster, storage.ErrInvalid)
}

// NotifyAlive rejects nodes of other clusters, including those learned indirectly.
func (d *delegate) NotifyAlive(n *memberlist.Node) error { return d.checkSameCluster(n) }

// NotifyMerge refuses to exchange members with another cluster.
func (d *delegate) NotifyMerge(peers []*memberlist.Node) error {
	for _, n := range peers {
		if n.State != memberlist.StateAlive && n.State != memberlist.StateSuspect {
			continue
		}
		if err := d.checkSameCluster(n); err != nil {
			return err
		}
	}
	return nil
}

// NotifyJoin adds a process to the view.
func (d *delegate) NotifyJoin(n *memberlist.Node) {
	_, id, boot, meta, err := decodeMeta(n.Meta)
	if err != nil {
		return
	}
	lock := locks.Acquire(&d.mu)
	defer lock.Release()
	if d.retired {
		lock.Release()
		return
	}
	now := time.Now()
	before := d.current[id]
	p := &node{name: n.Name, id: id, boot: boot, meta: meta, gossip: n.Address(), since: now, seen: now}
	d.nodes[n.Name] = p
	d.indexNodes()
	d.recordAddresses(p)
	if n.Name != d.name {
		d.keyMismatch = "" // the keys evidently match now
	}
	d.notifyChanged()
	lock.Release()
	switch {
	case n.Name == d.name:
	case id == d.cfg.Self && boot >= d.cfg.Boot: // a stale entry for an earlier process has a lower boot
		d.logDuplicateBroker(id, d.cfg.Boot, d.cfg.Bind, boot, p.gossip)
	case before == nil:
		d.log.Info("broker joined gossip", "broker", id.String(), "boot", uint64(boot), "gossip", p.gossip)
	}
}

// NotifyUpdate updates a process's metadata.
func (d *delegate) NotifyUpdate(n *memberlist.Node) {
	_, id, boot, meta, err := decodeMeta(n.Meta)
	if err != nil {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	p := d.nodes[n.Name]
	if d.retired || p == nil || p.id != id || p.boot != boot { // a process's identity cannot change
		return
	}
	p.meta, p.gossip, p.seen = meta, n.Address(), time.Now()
	d.recordAddresses(p)
	d.notifyChanged()
}

// NotifyLeave drops a process from the view.
func (d *delegate) NotifyLeave(n *memberlist.Node) {
	lock := locks.Acquire(&d.mu)
	defer lock.Release()
	p := d.nodes[n.Name]
	if d.retired || p == nil {
		lock.Release()
		return
	}
	delete(d.nodes, n.Name)
	d.indexNodes()
	left := d.current[p.id]
	switch e := d.addressBook[p.id]; {
	case e == nil:
	case left == nil:
		e.downSince = time.Now()
	default: // use the remaining process's addresses, even if a rejected clone had a higher boot
		e.Boot = 0
		d.recordAddresses(left)
	}
	d.notifyChanged()
	lock.Release()
	if left == nil && n.Name != d.name {
		d.log.Info("broker left gossip", "broker", p.id.String(), "boot", uint64(p.boot), "gossip", p.gossip)
	}
}

// AckPayload returns this broker's wall clock, which is sent with each probe response.
func (d *delegate) AckPayload() []byte {
	return binary.LittleEndian.AppendUint64(nil, uint64(time.Now().UnixNano()))
}

// NotifyPingComplete records a probe response and the peer's clock skew.
func (d *delegate) NotifyPingComplete(n *memberlist.Node, rtt time.Duration, payload []byte) {
	now := time.Now()
	lock := locks.Acquire(&d.mu)
	defer lock.Release()
	p := d.nodes[n.Name]
	if d.retired || p == nil {
		lock.Release()
		return
	}
	p.seen, d.lastAck = now, now
	if len(payload) == 8 && rtt >= 0 {
		peerTime := time.Unix(0, int64(binary.LittleEndian.Uint64(payload)))
		p.skew, p.skewAt = peerTime.Sub(now.Add(-rtt/2).Round(0)), now
	}
	h := d.current[p.id]
	rival := h != p && now.Sub(h.since) > duplicateAfter
	var boot storage.Boot
	var at string
	if rival {
		boot, at = h.boot, h.gossip
	}
	lock.Release()
	if rival {
		d.logDuplicateBroker(p.id, p.boot, p.gossip, boot, at)
	}
}

// logDuplicateBroker logs an error that two processes share a broker ID.
func (d *delegate) logDuplicateBroker(
	id storage.BrokerID, boot storage.Boot, at string, otherBoot storage.Boot, otherAt string,
) {
	if d.warnings.AllowFor("rival", id.String(), time.Minute) {
		d.log.Error("two processes run with one broker id; the higher boot takes precedence: stop the other, "+
			"whose data directory was cloned or rolled back",
			"broker", id.String(), "boot", uint64(boot), "gossip", at, "other_boot", uint64(otherBoot),
			"other_gossip", otherAt)
	}
}
