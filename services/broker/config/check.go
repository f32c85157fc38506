package config

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs"
)

// Check reports the problems that would prevent a start on this machine: invalid settings, TLS
// files, directories, disk space and addresses. It changes nothing and is safe while a broker runs.
func (c Config) Check(ctx context.Context) error {
	if err := c.Validate(); err != nil {
		return err
	}
	c = c.WithDefaults()
	member, err := c.checkDataDir()
	if err == nil {
		err = c.CheckRaftDir(machine.OSDisks{}, member)
	}
	return errors.Join(transport.Check(c.TLS, c.Host(), c.BrokerNames, c.GossipKeys), err,
		c.checkAddresses(ctx, member), c.OIDC.Check(), c.SchemaRegistry.CheckFiles())
}

// checkDataDir checks the data directory, and reports whether it belongs to a cluster.
func (c Config) checkDataDir() (member bool, err error) {
	refused := func(err error) error {
		return fmt.Errorf("data directory %s: %w: %w", c.Data, storage.ErrDataDirRefused, err)
	}
	at, err := filepath.Abs(c.Data)
	if err != nil {
		return false, refused(err)
	}
	existing := at
	for { // find the nearest existing ancestor
		if _, err := os.Stat(existing); !errors.Is(err, os.ErrNotExist) || filepath.Dir(existing) == existing {
			break
		}
		existing = filepath.Dir(existing)
	}
	fs, err := vfs.NewOS(existing)
	if err != nil {
		return false, refused(err)
	}
	defer func() { err = errors.Join(err, fs.Close()) }()
	var m datadir.Marker
	if existing == at {
		if m, err = datadir.ReadMarker(fs); err != nil {
			return false, fmt.Errorf("data directory %s: %w", c.Data, err)
		}
	}
	if free, _, err := fs.Space("."); err == nil && !m.Journal && free < c.initialDiskBytes() {
		return false, fmt.Errorf("data directory %s: %w: %d MiB are free; %s",
			c.Data, storage.ErrDiskFull, free>>20, c.DescribeInitialSpace())
	}
	return m.Cluster != "", nil
}

// CheckRaftDir rejects a used Raft directory with a new data directory. The control plane would
// too, but only after the cluster has registered the new broker.
func (c Config) CheckRaftDir(disks machine.Disks, member bool) error {
	if member {
		return nil
	}
	owner, err := controlplane.ReadDirOwner(disks, c.RaftPath())
	if err == nil && owner != "" {
		err = fmt.Errorf("it holds the metadata of %.80q, but the data directory %s is new: correct the paths, "+
			"or empty both", owner, c.Data)
	}
	if err != nil {
		return fmt.Errorf("raft_dir %s: %w: %w", c.RaftPath(), storage.ErrDataDirRefused, err)
	}
	return nil
}

// initialDiskBytes returns the space that a new data directory needs: two journal files and the
// metadata.
func (c Config) initialDiskBytes() uint64 { return 2*uint64(c.journalFileBytes()) + 16<<20 }

// DescribeInitialSpace says how much disk space a first start needs.
func (c Config) DescribeInitialSpace() string {
	return fmt.Sprintf("a new data directory needs %d MiB, "+
		"mostly for two journal files of %d MiB (journal_file_bytes, minimum 16MiB)", c.initialDiskBytes()>>20,
		c.journalFileBytes()>>20)
}

func (c Config) journalFileBytes() int64 { return cmp.Or(c.JournalFileBytes, 64<<20) }

// checkAddresses verifies that the listen addresses are local, and that founders includes this
// broker.
func (c Config) checkAddresses(ctx context.Context, member bool) error {
	var faults []error
	for _, l := range c.listEndpoints() {
		host, port, err := net.SplitHostPort(l.addr)
		if err != nil {
			return err // already checked by Validate
		}
		// A running broker would hold the real port.
		free, err := (&net.ListenConfig{}).Listen(ctx, "tcp", net.JoinHostPort(host, "0"))
		if err != nil {
			faults = append(faults,
				fmt.Errorf("%s %q: cannot listen on this address (%w): use an address of this machine: %w",
					l.name, l.addr, err, storage.ErrInvalid))
			continue
		}
		ip, _, _ := net.SplitHostPort(free.Addr().String())
		faults = append(faults, free.Close())
		own := net.JoinHostPort(cmp.Or(c.Advertise, ip), port)
		if l.name == "rpc" && port != "0" && !member && len(c.Founders) > 0 && !slices.Contains(c.Founders, own) {
			faults = append(faults,
				fmt.Errorf("founders does not include this broker's own address %s: add it, "+
					"or set advertise to the listed host: %w", own, storage.ErrInvalid))
		}
	}
	return errors.Join(faults...)
}
