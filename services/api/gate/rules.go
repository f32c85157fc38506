package gate

import (
	"cmp"
	"net/http"
	"slices"
	"strings"

	"connectrpc.com/grpchealth"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// rule says who may use an RPC or an HTTP route. The zero value admits any valid credential.
type rule struct {
	// actions are those of the grants and ACLs that can allow the call. Denials suggest the first,
	// so for a call that only reads, it must be a grant that cannot delete.
	actions []access.Action
	// needs derives from a request what the caller must have. It is nil if a credential is enough.
	needs needsFunc
	// check is a further condition, or nil.
	check func(caller access.Caller, request any) error
	flow  admission.Flow
	// details are the grants for an optional part of the response. The handler applies the list
	// filter.
	details []access.Action
	// lists is listsTopics for a call whose lists need other actions than the call itself.
	lists []access.Action

	public      bool // no credential is needed
	everyMode   bool // enforced in the open and audit modes too
	keyless     bool // despite everyMode, the open mode admits a caller without a credential
	audited     bool // it changes something, and is written to the audit log
	commits     bool // it commits and renews a session, so it is served in debt, without records
	listsTopics bool // the handler shows only topics and groups for which the caller has one of actions
	itemized    bool // the handler authorizes each name, and a denial fails only that item
	onlyReads   bool // it needs a grant that can delete, which must not be suggested for it
	seesStaging bool // it may name the staging topic of transactions, and shows no records
	takesBasic  bool // a key or a token can also be the password of HTTP Basic authentication
}

type needsFunc func(actions []access.Action, request any, call admission.Call) []access.Need

// A call's flow says which limits apply to it, in addition to the number of open calls.
const (
	writes = admission.Writes // the request holds records
	reads  = admission.Reads  // responses hold records, and are authorized again
	// unlimited calls are never refused for load: a throttled group member must not lose its
	// session.
	unlimited = reads + 1
)

func anyOf(actions ...access.Action) []access.Action { return actions }

var (
	seeGroup = anyOf(access.View, access.Consume, access.Manage, access.OffsetsDescribe)
	consume  = anyOf(access.Consume, access.OffsetsCommit)
	transact = anyOf(access.Transaction, access.TransactionWrite)
	// useRecords allows knowing the schemas of a topic, without which its records cannot be used.
	useRecords = anyOf(access.Read, access.Write, access.Manage, access.View, access.TopicRead, access.TopicWrite)

	signedIn = &rule{}
	view     = &rule{actions: anyOf(access.View), needs: onCluster}
	operate  = &rule{actions: anyOf(access.Operate), needs: onCluster, audited: true}
	// admin covers every call that changes a policy or opens a URL, even in a dry run: a policy can
	// send any topic to any bucket, and a restore can copy any topic to another name.
	admin = &rule{actions: anyOf(access.Admin), needs: onCluster, audited: true}

	manage      = &rule{actions: anyOf(access.Manage), needs: onTopic, audited: true}
	remove      = &rule{actions: anyOf(access.Manage, access.TopicDelete), needs: onTopic, audited: true}
	maintain    = &rule{actions: anyOf(access.Manage, access.Operate), needs: onTopic, audited: true}
	inspect     = &rule{actions: anyOf(access.View, access.Manage), needs: onTopic}
	seePolicies = &rule{actions: anyOf(access.View, access.Manage), needs: onAnyName}
	// kafkaAdmin makes its changes through native calls, which are audited.
	kafkaAdmin = &rule{
		actions: anyOf(access.Manage, access.TopicCreate, access.TopicDelete, access.TopicAlter,
			access.TopicAlterConfigs, access.ClusterCreate, access.ClusterAlter),
		needs: perItem, itemized: true,
	}
	// kafkaAny is for calls that any Kafka client may make.
	kafkaAny = &rule{actions: useKafka, needs: perItem, itemized: true}
	useKafka = slices.Concat(access.ToSeeTopic, anyOf(access.GroupDescribe, access.TransactionDescribe,
		access.TopicCreate, access.TopicDescribeConfigs, access.ClusterCreate, access.ClusterDescribe,
		access.ClusterDescribeConfigs))

	read       = &rule{actions: access.ToRead, needs: onTopic, flow: reads}
	exportLogs = &rule{actions: access.ToWrite, needs: ifNamed(onTopicHeader), flow: writes}
	member     = &rule{actions: consume, needs: onTopic}
	session    = &rule{actions: consume, needs: onTopic, flow: unlimited}
	moveGroup  = anyOf(access.Consume, access.Manage, access.OffsetsCommit)

	// Joins are unlimited too: a rebalance ends only when those of all members are open together.
	// The handlers charge what they add to the metadata.
	kafkaMember = &rule{
		actions: anyOf(access.Group, access.GroupRead), needs: perItem, itemized: true, flow: unlimited,
	}
	seeKafkaGroups = &rule{
		actions: anyOf(access.View, access.Group, access.GroupDescribe, access.ClusterDescribe), needs: perItem,
		itemized: true, listsTopics: true,
	}
	deleteKafkaGroups = &rule{actions: anyOf(access.Group, access.GroupDelete), needs: perItem, itemized: true}

	// Like a member's calls, those that end a transaction are never refused for load.
	kafkaTransaction    = &rule{actions: transact, needs: perItem, itemized: true, flow: unlimited}
	seeKafkaTransaction = &rule{
		actions: anyOf(access.View, access.Transaction, access.TransactionDescribe), needs: perItem, itemized: true,
	}

	// The handlers show only the subjects that the caller may see.
	useSchema = &rule{actions: append(slices.Clone(useRecords), access.Subject), needs: onAnyName, flow: reads}

	// The schema registry. Its handlers authorize the subjects that they show. A registration needs
	// the subject's grant only if it adds a version.
	seeSubjects = &rule{
		actions: useSchema.actions, needs: onAnyName, flow: reads, itemized: true, onlyReads: true, takesBasic: true,
	}
	registerSchema = &rule{
		actions: append(anyOf(access.Subject), useRecords...), needs: onAnyName, flow: reads, itemized: true,
		audited: true, takesBasic: true,
	}
	changeSubject  = &rule{actions: anyOf(access.Subject), needs: onSubject, audited: true, takesBasic: true}
	changeRegistry = &rule{actions: admin.actions, needs: onCluster, audited: true, takesBasic: true}

	changeAccess = &rule{actions: anyOf(access.Admin), needs: onCluster, everyMode: true, audited: true}
	seeAccess    = &rule{actions: anyOf(access.Admin), needs: onCluster, everyMode: true, onlyReads: true}

	// Like users, ACLs are protected in every mode, or anyone could prepare access for later.
	changeACLs = &rule{
		actions: anyOf(access.Admin, access.ClusterAlter), needs: onCluster, check: checkACLChange, everyMode: true,
		audited: true,
	}
	seeACLs = &rule{
		actions: anyOf(access.Admin, access.ClusterDescribe), needs: onCluster, everyMode: true, onlyReads: true,
	}
)

// rules has an entry for every RPC and HTTP route that is not in Unguarded. Others are refused.
var rules = map[string]*rule{
	api.ProduceServiceProduceProcedure: {
		actions: access.ToWrite, needs: onTopic, check: checkBatches, flow: writes,
	},
	api.BundleServiceProduceManyProcedure: {
		actions: access.ToWrite, needs: onEachTopic, check: checkBatches, flow: writes,
	},
	api.ConditionalServiceProduceIfProcedure: {actions: access.ToWrite, needs: onReadableTopic, flow: writes},
	api.ProduceServiceGetRoutesProcedure: {
		actions: anyOf(access.Write, access.Read, access.Manage, access.View, access.TopicDescribe),
		needs:   ifNamed(onTopic),
	},

	api.TransactionServiceTransactProcedure: {
		actions: slices.Concat(access.ToWrite, consume), needs: onTransaction, flow: writes,
	},
	api.TransactionServiceGetTransactionProcedure: {
		actions: slices.Concat(seeKafkaTransaction.actions, access.ToWrite, consume), needs: onTransactionalID,
	},
	api.TransactionServiceListTransactionsProcedure:  view,
	api.TransactionServiceAbortTransactionProcedure:  operate,
	api.TransactionServiceGiveUpTransactionProcedure: admin,

	api.SchemaServiceGetSchemaProcedure:  useSchema,
	api.SchemaServiceEncodeJsonProcedure: useSchema,

	// The schema registry: see findRule.
	"GET /registry":                                           seeSubjects,
	"GET /contexts":                                           seeSubjects,
	"GET /schemas":                                            seeSubjects,
	"GET /schemas/types":                                      seeSubjects,
	"GET /schemas/guids/{guid}":                               seeSubjects,
	"GET /schemas/guids/{guid}/ids":                           seeSubjects,
	"GET /schemas/ids/{id}":                                   seeSubjects,
	"GET /schemas/ids/{id}/schema":                            seeSubjects,
	"GET /schemas/ids/{id}/subjects":                          seeSubjects,
	"GET /schemas/ids/{id}/versions":                          seeSubjects,
	"GET /subjects":                                           seeSubjects,
	"GET /subjects/{subject}/versions":                        seeSubjects,
	"GET /subjects/{subject}/versions/{version}":              seeSubjects,
	"GET /subjects/{subject}/versions/{version}/schema":       seeSubjects,
	"GET /subjects/{subject}/versions/{version}/referencedby": seeSubjects,
	"GET /config":                                             seeSubjects,
	"GET /config/{subject}":                                   seeSubjects,
	"GET /mode":                                               seeSubjects,
	"GET /mode/{subject}":                                     seeSubjects,

	"POST /subjects/{subject}":                                  seeSubjects,
	"POST /compatibility/subjects/{subject}/versions":           seeSubjects,
	"POST /compatibility/subjects/{subject}/versions/{version}": seeSubjects,

	"POST /subjects/{subject}/versions":             registerSchema,
	"DELETE /subjects/{subject}":                    changeSubject,
	"DELETE /subjects/{subject}/versions/{version}": changeSubject,
	"PUT /config/{subject}":                         changeSubject,
	"DELETE /config/{subject}":                      changeSubject,
	"PUT /mode/{subject}":                           changeSubject,
	"DELETE /mode/{subject}":                        changeSubject,
	"PUT /config":                                   changeRegistry,
	"DELETE /config":                                changeRegistry,
	"PUT /mode":                                     changeRegistry,
	"DELETE /mode":                                  changeRegistry,

	"POST /v1/topics/{topic}/records": {actions: access.ToWrite, needs: onTopic, flow: writes},
	"POST /v1/logs":                   exportLogs,
	"/opentelemetry.proto.collector.logs.v1.LogsService/Export": exportLogs,

	eventsRoute:                        read,
	keyRoute:                           read,
	api.FetchServiceFetchProcedure:     read,
	api.FetchServiceSubscribeProcedure: read,
	api.FetchServiceReadLastProcedure:  read,
	api.FeedServiceFollowProcedure:     read,
	// A cursor shows no record, and clients get one to reset a group.
	api.FetchServiceGetCursorProcedure: {actions: slices.Concat(access.ToRead, anyOf(access.Manage)), needs: onTopic},

	api.FetchServiceResolveKeyProcedure: read,

	api.GroupServicePollProcedure: {
		actions: consume,
		needs:   onTopic,
		flow:    reads,
		commits: true,
	},
	api.GroupServiceJoinProcedure:          member,
	api.GroupServiceGetAssignmentProcedure: member,
	api.GroupServiceHeartbeatProcedure:     session,
	api.GroupServiceCommitProcedure:        session,
	api.GroupServiceLeaveProcedure:         session,
	api.GroupServiceReconcileProcedure:     {actions: moveGroup, needs: onTopic},
	api.GroupServiceResetGroupProcedure:    {actions: moveGroup, needs: onTopic, audited: true},
	api.GroupServiceDescribeGroupProcedure: {actions: seeGroup, needs: onTopic},
	api.GroupServiceListGroupsProcedure:    {actions: seeGroup, needs: ifNamed(onAnyGroup), listsTopics: true},
	api.GroupServiceDeleteGroupProcedure: {
		actions: anyOf(access.Consume, access.Manage, access.OffsetsDeleteWithGroup), needs: onDeletedGroup,
		audited: true,
	},

	api.AdminServiceCreateTopicProcedure: {actions: access.ToCreateTopic, needs: onNewTopic, audited: true},
	api.AdminServicePreviewTopicProcedure: {
		actions: anyOf(access.View, access.Manage, access.TopicAlter, access.TopicAlterConfigs, access.ClusterAlter),
		needs:   onTopicPreview,
	},
	api.AdminServiceUpdateTopicProcedure: {
		actions: anyOf(access.Manage, access.TopicAlter, access.TopicAlterConfigs, access.ClusterAlter),
		needs:   onTopicUpdate, audited: true,
	},

	api.AdminServiceListTopicsProcedure:    {actions: access.ToSeeTopic, listsTopics: true},
	api.AdminServiceDescribeTopicProcedure: {actions: access.ToSeeTopic, needs: onTopic},
	api.AdminServiceGetTopicStatsProcedure: {actions: access.ToSeeTopic, needs: onEachTopic},
	api.AdminServiceDeleteTopicProcedure:   {actions: remove.actions, needs: onDeletedTopic, audited: true},
	api.AdminServiceTrimTopicProcedure:     remove,
	api.AdminServiceListSegmentsProcedure:  {actions: inspect.actions, needs: onTopic, seesStaging: true},
	api.AdminServiceGetStorageMapProcedure: inspect,
	api.AdminServiceRollTopicProcedure:     maintain,
	api.AdminServiceSplitRangeProcedure:    maintain,
	api.AdminServiceMergeRangesProcedure:   maintain,
	api.AdminServiceFlushTopicProcedure:    maintain,
	api.AdminServiceFlushMetadataProcedure: {actions: maintain.actions, needs: onAnyName, audited: true},

	api.CompactionServiceCompactTopicProcedure:  manage,
	api.CompactionServiceEraseKeyProcedure:      manage,
	api.CompactionServiceGetCompactionProcedure: {actions: inspect.actions, needs: onTopic, details: view.actions},

	api.MirrorServiceCreateMirrorProcedure: {actions: manage.actions, needs: onNewMirror, audited: true},
	api.MirrorServiceCheckMirrorProcedure:  {actions: manage.actions, needs: onCheckedMirror},
	api.MirrorServiceListMirrorsProcedure: {
		actions: access.ToSeeTopic, needs: ifNamed(onTopic), listsTopics: true,
	},
	api.MirrorServiceCopyBatchesProcedure:         {actions: manage.actions, needs: onEachWritableTopic, flow: writes},
	api.MirrorServiceCopyGroupsProcedure:          {actions: manage.actions, needs: onTopic, flow: writes},
	api.MirrorServiceReportMirrorProcedure:        {actions: manage.actions, needs: onTopic, flow: writes},
	api.MirrorServiceAddMirrorPartitionsProcedure: manage,
	api.MirrorServicePromoteMirrorProcedure:       manage,
	api.MirrorServiceRewindMirrorGroupsProcedure:  manage,
	api.MirrorServiceAppendLateBatchProcedure:     {actions: manage.actions, needs: onWritableTopic, flow: writes},

	api.AdminServiceListPoliciesProcedure:   seePolicies,
	api.AdminServiceDescribePolicyProcedure: seePolicies,
	api.AdminServicePreviewPolicyProcedure:  {actions: inspect.actions, needs: onTopicOrCluster, details: read.actions},

	api.AdminServiceGetClusterStatusProcedure:  view,
	api.AdminServiceGetClusterStatsProcedure:   view,
	api.AdminServiceGetTieringStatusProcedure:  view,
	api.AdminServiceListBlockedRangesProcedure: view,
	api.AdminServiceListVnodesProcedure:        view,

	api.AdminServiceSetBrokerStateProcedure:   operate,
	api.AdminServiceClearFailedProcedure:      operate,
	api.AdminServiceSetTieringPausedProcedure: operate,
	api.AdminServiceSweepBucketsProcedure:     operate,

	api.AdminServiceCreatePolicyProcedure:     admin,
	api.AdminServiceUpdatePolicyProcedure:     admin,
	api.AdminServiceDeletePolicyProcedure:     admin,
	api.AdminServiceResolveSegmentProcedure:   admin,
	api.AdminServiceRaiseLevelProcedure:       admin,
	api.AdminServiceSplitVnodeProcedure:       admin,
	api.AdminServiceAddVnodeProcedure:         admin,
	api.AdminServiceCancelVnodeSplitProcedure: admin,
	api.AdminServiceReclaimBucketProcedure:    admin,
	api.AdminServiceMoveBucketProcedure:       admin,
	api.AdminServicePlanRestoreProcedure: {
		actions:   admin.actions,
		needs:     onCluster,
		audited:   true,
		onlyReads: true,
	},
	api.AdminServiceRestorePoliciesProcedure: admin,
	api.AdminServiceRestoreTopicProcedure:    admin,
	api.AdminServiceAdoptTopicProcedure:      admin,

	api.AdminServiceListDeletedTopicsProcedure: view,
	api.AdminServiceUndeleteTopicProcedure:     admin, // the name may now belong to another team
	api.AdminServicePurgeTopicProcedure:        admin,

	api.AccessServiceWhoAmIProcedure: {public: true, everyMode: true},
	api.AccessServiceCreateTokenProcedure: {
		check:     checkTokenRequest,
		everyMode: true,
		keyless:   true,
		audited:   true,
	},
	// A subject could otherwise prevent its own ban, by holding all open calls of its user.
	api.AccessServiceRevokeSubjectProcedure: {
		check: checkRevocation, everyMode: true, keyless: true, audited: true, flow: unlimited,
	},
	api.AccessServiceSignOutProcedure: {everyMode: true, audited: true, flow: unlimited},

	api.AccessServicePutUserProcedure:         changeAccess,
	api.AccessServiceDeleteUserProcedure:      changeAccess,
	api.AccessServiceSetAccessProcedure:       changeAccess,
	api.AccessServiceListUsersProcedure:       seeAccess,
	api.AccessServiceGetAccessStatusProcedure: seeAccess,
	api.AccessServiceChangeAclsProcedure:      changeACLs,
	api.AccessServiceListAclsProcedure:        seeACLs,

	"/grpc.reflection.v1.ServerReflection/ServerReflectionInfo":      signedIn,
	"/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": signedIn,

	// Kafka's passwords. The handlers make native calls, which need an admin in every mode.
	SCRAMRoute:                           {flow: unlimited, everyMode: true},
	"kafka/DescribeUserSCRAMCredentials": {actions: admin.actions, needs: perItem, itemized: true, onlyReads: true},
	"kafka/AlterUserSCRAMCredentials":    {actions: admin.actions, needs: perItem, itemized: true},
	"kafka/DescribeClientQuotas":         kafkaAny,

	// Kafka's ACLs. The handlers make native calls, which are authorized in every mode.
	"kafka/DescribeACLs": kafkaAny,
	"kafka/CreateACLs":   {actions: changeACLs.actions, needs: perItem, itemized: true},
	"kafka/DeleteACLs":   {actions: changeACLs.actions, needs: perItem, itemized: true},

	// The Kafka listener. ApiVersions and SaslHandshake precede authentication.
	"kafka/SASLAuthenticate": {flow: unlimited},
	"kafka/Metadata":         {actions: useKafka, needs: perItem, itemized: true, lists: access.ToSeeTopic},
	"kafka/Produce":          {actions: access.ToWrite, needs: perItem, itemized: true, flow: writes},
	"kafka/Fetch":            {actions: read.actions, needs: perItem, itemized: true, flow: reads},
	"kafka/ListOffsets":      {actions: access.ToSeeTopic, needs: perItem, itemized: true, flow: reads},

	"kafka/InitProducerID": {
		actions: slices.Concat(access.ToWrite, transact, anyOf(access.ClusterIdempotentWrite)), needs: perItem,
		itemized: true,
	},
	"kafka/AddPartitionsToTxn":   kafkaTransaction,
	"kafka/AddOffsetsToTxn":      kafkaTransaction,
	"kafka/TxnOffsetCommit":      kafkaTransaction,
	"kafka/EndTxn":               kafkaTransaction,
	"kafka/DescribeTransactions": seeKafkaTransaction,
	"kafka/DescribeProducers":    kafkaAny,
	"kafka/ListTransactions": {
		actions: seeKafkaTransaction.actions, needs: perItem, itemized: true, listsTopics: true,
	},

	"kafka/FindCoordinator": {
		actions: append(anyOf(access.Group, access.Transaction), useKafka...), needs: perItem, itemized: true,
	},
	"kafka/JoinGroup":      kafkaMember,
	"kafka/SyncGroup":      kafkaMember,
	"kafka/Heartbeat":      kafkaMember,
	"kafka/LeaveGroup":     kafkaMember,
	"kafka/OffsetCommit":   kafkaMember,
	"kafka/ListGroups":     seeKafkaGroups,
	"kafka/DescribeGroups": seeKafkaGroups,
	"kafka/OffsetDelete":   deleteKafkaGroups,
	"kafka/DeleteGroups":   deleteKafkaGroups,
	"kafka/OffsetFetch": {
		actions: append(slices.Clone(seeGroup), access.GroupDescribe), needs: perItem, itemized: true, lists: seeGroup,
	},

	"kafka/ConsumerGroupHeartbeat": kafkaMember,
	"kafka/ConsumerGroupDescribe":  seeKafkaGroups,

	"kafka/DescribeCluster":         kafkaAny,
	"kafka/CreateTopics":            kafkaAdmin,
	"kafka/DeleteTopics":            kafkaAdmin,
	"kafka/CreatePartitions":        kafkaAdmin,
	"kafka/IncrementalAlterConfigs": kafkaAdmin,
	"kafka/DeleteRecords":           kafkaAdmin,
	"kafka/AlterConfigs":            kafkaAdmin,

	"kafka/AlterPartitionAssignments":  kafkaAdmin,
	"kafka/ListPartitionReassignments": kafkaAny,
	"kafka/Unsupported":                kafkaAny,
	"kafka/DescribeConfigs": {
		actions: anyOf(access.View, access.Manage, access.TopicDescribeConfigs, access.ClusterDescribeConfigs),
		needs:   perItem, itemized: true,
	},
	"kafka/DescribeLogDirs": {
		actions: anyOf(access.View, access.Manage, access.ClusterDescribe), needs: perItem, itemized: true,
		listsTopics: true,
	},

	// The operations port.
	"GET /metrics":  view,
	"/debug/pprof/": {actions: anyOf(access.Admin), needs: onCluster, onlyReads: true},
}

// Unguarded lists the routes that do not pass the gate, besides the console's static files. They
// show only health.
var Unguarded = []string{
	"GET /{$}", "GET /livez", "GET /startupz", "GET /readyz", "/" + grpchealth.HealthV1ServiceName + "/",
}

// HasRule reports whether a procedure or a pattern has a rule.
func HasRule(route string) bool { return findRule(route) != nil }

// findRule returns nil if a route has none. Those of the schema registry are also served under
// /registry, and with a trailing slash.
func findRule(route string) *rule {
	if r := rules[route]; r != nil {
		return r
	}
	return rules[strings.Replace(strings.TrimSuffix(route, "/{$}"), " /registry/", " /", 1)]
}

func onCluster(actions []access.Action, _ any, _ admission.Call) []access.Need {
	return []access.Need{{Actions: actions}}
}

// perItem is for itemized rules, whose needs come from the handler.
func perItem([]access.Action, any, admission.Call) []access.Need { return nil }

func onAnyName(actions []access.Action, _ any, _ admission.Call) []access.Need {
	return []access.Need{{Actions: actions, AnyName: true}}
}

// onTopic needs a grant for the topic, and the group if any, that the request names.
func onTopic(actions []access.Action, request any, _ admission.Call) []access.Need {
	n := access.Need{Actions: actions}
	switch r := request.(type) {
	case interface{ GetTopic() string }:
		n.Name = r.GetTopic()
	case interface{ GetName() string }: // the calls that have no other subject than the topic
		n.Name = r.GetName()
	case *http.Request:
		n.Name = r.PathValue("topic")
	}
	if r, ok := request.(interface{ GetGroup() string }); ok {
		n.Group = access.EscapeGroup(r.GetGroup())
	}
	return []access.Need{n}
}

func onSubject(actions []access.Action, request any, _ admission.Call) []access.Need {
	return []access.Need{{Actions: actions, Name: access.EscapeGroup(request.(*http.Request).PathValue("subject"))}}
}

// onReadableTopic also needs the read grant.
func onReadableTopic(actions []access.Action, request any, call admission.Call) []access.Need {
	return append(onTopic(actions, request, call), onTopic(read.actions, request, call)...)
}

func onAnyGroup(actions []access.Action, request any, call admission.Call) []access.Need {
	needs := onTopic(actions, request, call)
	needs[0].AnyGroup = true
	return needs
}

func onTopicHeader(actions []access.Action, _ any, call admission.Call) []access.Need {
	return []access.Need{{Actions: actions, Name: call.Header.Get(rpc.TopicHeader)}}
}

func onEachTopic(actions []access.Action, request any, _ admission.Call) (needs []access.Need) {
	names := request.(interface{ GetTopics() []string }).GetTopics()
	if len(names) > 1000 { // far more than the handlers accept
		return []access.Need{{Actions: view.actions}}
	}
	for _, name := range names {
		needs = append(needs, access.Need{Actions: actions, Name: name})
	}
	return needs
}

// onEachWritableTopic also needs the write grants.
func onEachWritableTopic(actions []access.Action, request any, call admission.Call) []access.Need {
	return append(onEachTopic(actions, request, call), onEachTopic(access.ToWrite, request, call)...)
}

// onTransaction needs the grants for all parts of a Transact request.
func onTransaction(_ []access.Action, request any, call admission.Call) (needs []access.Need) {
	r := request.(*v1.TransactRequest)
	for _, w := range r.GetWrites()[:min(len(r.GetWrites()), storage.LimitTransactionTopics.Max+1)] { // or it fails
		needs = append(needs, access.Need{Actions: access.ToWrite, Name: w.GetTopic()})
	}
	if r.GetPosition() != nil {
		needs = append(needs, onTopic(member.actions, r.GetPosition(), call)...)
	}
	return append(needs, needTransactionalID(transact, r.GetProducer())...)
}

func onTransactionalID(_ []access.Action, request any, _ admission.Call) []access.Need {
	return needTransactionalID(seeKafkaTransaction.actions, request.(*v1.GetTransactionRequest).GetId())
}

func needTransactionalID(actions []access.Action, name string) []access.Need {
	if name == "" || transaction.IsPrivateName(name) {
		return nil
	}
	return []access.Need{{Actions: actions, Name: access.EscapeGroup(name)}}
}

// checkTopicNames keeps every caller away from the staging topic, in every mode. It holds the
// records of all users, committed or not.
func (r *rule) checkTopicNames(needs ...access.Need) error {
	for _, n := range needs {
		if n.Name == transaction.StagingTopic && !r.seesStaging &&
			!slices.ContainsFunc(n.Actions, access.Action.HasFreeNames) {
			return rpc.Fail(v1.Reason_INVALID_TOPIC_NAME, nil,
				"topic %s is internal: see `malachi transaction list`", n.Name)
		}
	}
	return nil
}

// ifNamed lets a request without a topic reach its handler, which must refuse it or apply the topic
// filter. The handler's error then says what is missing, and clients can probe a broker that way.
func ifNamed(derive needsFunc) needsFunc {
	return func(actions []access.Action, request any, call admission.Call) []access.Need {
		if needs := derive(actions, request, call); needs[0].Name != "" {
			return needs
		}
		return nil
	}
}

// onTopicOrCluster is for requests in which no topic means all topics.
func onTopicOrCluster(actions []access.Action, request any, call admission.Call) []access.Need {
	needs := onTopic(actions, request, call)
	if needs[0].Name == "" {
		needs[0].Actions = view.actions
	}
	return needs
}

// checkBatches keeps tokens from sending batches. A batch carries a producer ID of the sender's
// choice, with which it could fence another producer or make its records count as duplicates.
func checkBatches(caller access.Caller, request any) error {
	if caller.Kind == access.ByToken && len(request.(interface{ GetBatches() [][]byte }).GetBatches()) > 0 {
		return &access.Denial{
			Cause: access.NotPermitted,
			Text:  "a token can send `records` but not `batches`: give the Go producer or the CLI an API key",
		}
	}
	return nil
}

// resourceOf names what an administrative request is about, for the audit log.
func resourceOf(request any) string {
	switch r := request.(type) {
	case *v1.PutUserRequest:
		return r.GetUser().GetName()
	case *v1.RevokeSubjectRequest:
		return r.GetSubject()
	case *v1.RestoreTopicRequest:
		return cmp.Or(r.GetAs(), r.GetUid())
	case *http.Request:
		return r.PathValue("subject")
	case interface{ GetSerial() uint64 }:
		return request.(interface{ GetId() string }).GetId()
	case interface{ GetBroker() string }:
		return r.GetBroker()
	}
	n := onTopic(nil, request, admission.Call{})[0]
	if n.Group != "" {
		return n.Name + "/" + n.Group
	}
	return n.Name
}
