from gossamer.gossip.blobs import upload_slots
from gossamer.gossip.blobs.upload_slots import UploadScheduler, UploadSlot


async def test_members_that_catch_up_share_one_slot_while_a_merge_uploads(monkeypatch):
    monkeypatch.setattr(upload_slots, "SLOTS_INITIAL", 8)
    scheduler = UploadScheduler()
    merge, *newcomers = [UploadSlot(scheduler, f"peer {number}") for number in range(4)]
    scheduler.request(merge)
    for slot in newcomers:
        slot.is_background = True
        scheduler.request(slot)
    assert [slot.granted for slot in newcomers] == [True, False, False]
    merge.end()
    assert all(slot.granted for slot in newcomers)
