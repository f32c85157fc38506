package replication

// rules is a set of safety rules that are switched off, for the negative controls: the simulator
// must then find a loss. It is empty outside of this package's tests.
type rules uint32

// Rules that a machine of this package decides.
const (
	ruleQuorumOfAcks    rules = 1 << iota // an ack needs q confirmed ends, not q-1
	ruleRecordedBoot                      // a segment is served only under the boot that opened it
	ruleFencedSaysNoEnd                   // a fenced replica reports no end to a primary
	ruleReplayWaits                       // a retried append is acknowledged only once durable
	ruleNoCreate                          // an append creates no replica
	ruleCheckpointFirst                   // a recovered replica serves nothing before its recovery checkpoint
	ruleSealQuorum                        // a seal needs n-q+1 fence responses
	ruleDamagedNoVote                     // a damaged replica does not count toward the seal quorum
	rulePassEnds                          // the primary's response alone does not determine the end
	ruleGoneNeedsRest                     // if replicas are declared lost, all others must respond
)

// off reports whether a rule is switched off.
func (r rules) off(rule rules) bool {
	return r&rule != 0
}
