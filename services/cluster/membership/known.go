package membership

// RPCAddresses returns the RPC addresses of all known brokers, including this one and those that
// are down.
func (m *Membership) RPCAddresses() (out []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.addressBook {
		if e.RPC != "" {
			out = append(out, e.RPC)
		}
	}
	return out
}
