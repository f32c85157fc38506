package world

import "github.com/malachilog/malachi/e2e/census"

// Census gives package census access to the running brokers. It is valid until the next crash.
func (c *Cluster) Census() census.Cluster {
	brokers := map[string]census.Broker{}
	for _, b := range c.Running() {
		brokers[b.ID().String()] = census.Broker{Data: b.Data.FS(), OpsURL: "http://" + b.Config.Ops}
	}
	return census.Cluster{Admin: c.Client.Admin(), HTTP: c.world.HTTPClient(), Brokers: brokers}
}
