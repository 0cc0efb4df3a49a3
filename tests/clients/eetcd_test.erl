%% Keys, transactions, watches, leases and logins with eetcd, the Erlang client that RabbitMQ ships.
%%
%% eetcd does not decode grpc-message: it logs in again only if the raw text is "etcdserver: invalid auth token".
-module(eetcd_test).

-export([main/0]).

-include_lib("stdlib/include/assert.hrl").

-define(LEASE_TTL, 3). % seconds; eetcd renews a lease every second at most
-define(EXPIRY_DELAY_MAX, 3). % seconds after the end of a lease or a token
-define(CALL_DURATION_MAX, 10). % seconds

-define(NOT_FOUND, 5).
-define(PERMISSION_DENIED, 7).

%% Runs the tests, and exits with 1 if one fails.
main() ->
    {ok, _} = application:ensure_all_started(eetcd),
    Tests = [
        {keys, fun keys/1},
        {transactions, fun transactions/1},
        {watches, fun watches/1},
        {leases, fun leases/1},
        {error_text, fun error_text/1}
    ],
    LoginTests = [{permissions, fun permissions/1}, {expired_token, fun expired_token/1}],
    Results = [passes(Name, Test) || {Name, Test} <- Tests ++ [Each || login() =/= [], Each <- LoginTests]],
    halt(case lists:member(false, Results) of true -> 1; false -> 0 end).

%% Each test has its own connection, and so a fresh token: eetcd does not log in again for a stream.
passes(Name, Test) ->
    try
        {ok, _} = connect(Name, login()),
        Test(Name),
        io:format("~s: ok~n", [Name]),
        true
    catch
        Class:Reason:Stack ->
            io:format("~s: FAILED~n~ts~n", [Name, erl_error:format_exception(Class, Reason, Stack)]),
            false
    after
        eetcd:close(Name)
    end.

keys(Client) ->
    {ok, _} = eetcd_kv:put(Client, "keys/a", "1"),
    {ok, _} = eetcd_kv:put(Client, "keys/b", <<0, 255>>),
    ?assertEqual([<<"1">>], values(Client, "keys/a")),
    ?assertEqual([], values(Client, "keys/none")),
    All = eetcd_kv:with_prefix(key(Client, "keys/")),
    ?assertMatch({ok, #{count := 2, kvs := [#{value := <<"1">>}, #{value := <<0, 255>>}]}}, eetcd_kv:get(All)),
    ?assertMatch({ok, #{deleted := 2}}, eetcd_kv:delete(All)),
    ?assertEqual([], values(Client, "keys/a")).

transactions(Client) ->
    Key = eetcd_kv:with_key(eetcd_kv:new(), "created"),
    IsMissing = eetcd_compare:create_revision(eetcd_compare:new("created"), "=", 0),
    Create = fun(Value) ->
        eetcd_kv:txn(Client, IsMissing, eetcd_op:put(eetcd_kv:with_value(Key, Value)), eetcd_op:get(Key))
    end,
    ?assertMatch({ok, #{succeeded := true}}, Create("first")),
    ?assertMatch(
        {ok, #{succeeded := false, responses := [#{response := {response_range, #{kvs := [#{value := <<"first">>}]}}}]}},
        Create("second")
    ),
    ?assertEqual([<<"first">>], values(Client, "created")).

watches(Client) ->
    Request = eetcd_watch:with_prev_kv(eetcd_watch:with_prefix(eetcd_watch:with_key(eetcd_watch:new(), "watched/"))),
    {ok, Created, _} = eetcd_watch:watch(Client, Request),
    {ok, _} = eetcd_kv:put(Client, "unwatched", "0"),
    {ok, _} = eetcd_kv:put(Client, "watched/a", "1"),
    {AfterPut, Puts} = next_events(Created),
    ?assertMatch([#{type := 'PUT', kv := #{key := <<"watched/a">>, value := <<"1">>}}], Puts),
    {ok, _} = eetcd_kv:delete(Client, "watched/a"),
    {AfterDelete, Deletes} = next_events(AfterPut),
    ?assertMatch([#{type := 'DELETE', prev_kv := #{value := <<"1">>}}], Deletes),
    % eetcd closes its side of the stream with the request, and etcd's gRPC proxy then sends no confirmation.
    os:getenv("ETCD_THROUGH") =:= "grpc-proxy" orelse
        ?assertMatch({ok, [#{canceled := true}], []}, eetcd_watch:unwatch(AfterDelete, timer:seconds(?CALL_DURATION_MAX))).

leases(Client) ->
    Kept = put_with_lease(Client, "kept", ?LEASE_TTL),
    {ok, KeepAlive} = eetcd_lease:keep_alive(Client, Kept),
    % Granted later for the same time, so the first lease outlives this one only if it is renewed.
    put_with_lease(Client, "abandoned", ?LEASE_TTL),
    await_deletion(Client, "abandoned", ?LEASE_TTL + ?EXPIRY_DELAY_MAX),
    ?assertMatch({ok, #{keys := [<<"kept">>]}}, eetcd_lease:time_to_live(Client, Kept, true)),
    ok = gen_server:stop(KeepAlive),
    {ok, _} = eetcd_lease:revoke(Client, Kept),
    ?assertEqual([], values(Client, "kept")),
    ?assertMatch({error, #{'grpc-status' := ?NOT_FOUND}}, eetcd_lease:time_to_live(Client, Kept, false)).

error_text(Client) ->
    {error, {grpc_error, #{'grpc-message' := Text}}} = eetcd_kv:put(Client, "", "1"),
    ?assertEqual(<<"etcdserver: key is not provided">>, Text).

permissions(Client) ->
    ?assertMatch({error, {grpc_error, #{'grpc-status' := ?PERMISSION_DENIED}}}, eetcd_kv:put(Client, "~secret", "1")).

expired_token(Client) ->
    {ok, _} = eetcd_kv:put(Client, "login", "before"),
    Token = token(Client),
    % No polling, because each use extends a token.
    timer:sleep(timer:seconds(list_to_integer(os:getenv("TOKEN_TTL")) + ?EXPIRY_DELAY_MAX)),
    ?assertMatch({ok, _}, eetcd_kv:put(Client, "login", "after")),
    ?assertNotEqual(Token, token(Client), "the token has not expired"),
    ?assertEqual([<<"after">>], values(Client, "login")).

connect(Name, []) ->
    eetcd:open(Name, [hd(string:split(os:getenv("ETCD_ADDRESSES"), ","))], options(), tcp, []);
%% eetcd calls Status without a token before it logs in, and gives up if that is refused. etcd 3.7 refuses it, unless a
%% certificate names a user. The token takes precedence over the certificate, as permissions/1 shows.
connect(Name, Login) ->
    File = fun(Base) -> filename:join(os:getenv("CERTIFICATES"), Base) end,
    Tls = [{certfile, File("root.crt")}, {keyfile, File("root.key")}, {cacertfile, File("ca.crt")}, {verify, verify_none}],
    eetcd:open(Name, [os:getenv("ETCD_TLS_ADDRESS")], Login ++ options(), tls, Tls).

%% The default of one second is too short for the first TLS handshake on a busy machine.
options() ->
    [{connect_timeout, timer:seconds(?CALL_DURATION_MAX)}].

login() ->
    case os:getenv("ETCD_USER") of
        false -> [];
        User -> [{name, User}, {password, os:getenv("ETCD_PASSWORD")}]
    end.

token(Client) ->
    {ok, _, Headers} = eetcd_conn:round_robin_select(Client),
    {_, Token} = lists:keyfind(<<"authorization">>, 1, Headers),
    Token.

key(Client, Key) ->
    eetcd_kv:with_key(eetcd_kv:new(Client), Key).

values(Client, Key) ->
    {ok, #{kvs := Found}} = eetcd_kv:get(Client, Key),
    [Value || #{value := Value} <- Found].

put_with_lease(Client, Key, Seconds) ->
    {ok, #{'ID' := Lease}} = eetcd_lease:grant(Client, Seconds),
    {ok, _} = eetcd_kv:put(eetcd_kv:with_lease(eetcd_kv:with_value(key(Client, Key), "1"), Lease)),
    Lease.

await_deletion(Client, Key, Seconds) ->
    case values(Client, Key) of
        [] -> ok;
        _ when Seconds =< 0 -> error({not_deleted, Key});
        _ ->
            timer:sleep(timer:seconds(1)),
            await_deletion(Client, Key, Seconds - 1)
    end.

next_events(Watch) ->
    receive
        Message ->
            case eetcd_watch:watch_stream(Watch, Message) of
                {ok, Next, #{events := Events}} -> {Next, Events};
                {more, Next} -> next_events(Next);
                unknown -> next_events(Watch);
                {error, Reason} -> error(Reason)
            end
    after timer:seconds(?CALL_DURATION_MAX) -> error(no_event)
    end.
